"""SVAMP's stories and questions as whole problems: python svamp.py < svamp.jsonl > svamp_problems.jsonl"""

import json
import sys

for line in sys.stdin:
    row = json.loads(line)
    print(json.dumps({"question": f"{row['Body'].strip()} {row['Question'].strip()}", "answer": row["Answer"]}))
