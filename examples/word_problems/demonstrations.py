"""ASDiv's formulas as solutions to begin from: python demonstrations.py < asdiv.jsonl > asdiv_solutions.jsonl"""

import json
import sys

for line in sys.stdin:
    row = json.loads(line)
    formula, answer = row["formula"].strip(), row["answer"].partition(" (")[0].strip()
    if formula.count("=") == 1 and formula.replace(" ", "").endswith(f"={answer}"):
        problem = f"{row['body'].strip()} {row['question'].strip()}"
        print(json.dumps({"problem": problem, "response": rf"{formula} \boxed{{{answer}}}"}))
