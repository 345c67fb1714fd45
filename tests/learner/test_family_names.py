"""A family lives in its own modules."""

import ast
import re
from pathlib import Path

import megarl

ROOT = Path(megarl.__file__).parent
FAMILY = re.compile(r"llama|mistral|qwen|glm|gpt.?oss|gemma|deepseek|moonlight|kimi|model_type", re.IGNORECASE)


def families_named(code: str) -> list[str]:
    """In names, imports and strings; comments and docstrings may give examples."""
    tree = ast.parse(code)
    for node in ast.walk(tree):
        if isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant):
            node.value.value = ""
    return FAMILY.findall(ast.unparse(tree))


def test_shared_code_names_no_family():
    assert families_named('"Llama"\nif arch.gemma or kind == "gpt_oss": ...  # Qwen') == ["gemma", "gpt_oss"]
    shared = [file for part in ("learner", "planner", "resharding") for file in (ROOT / part).glob("*.py")]
    shared += [ROOT / "learner/families/builder.py", ROOT / "models/weights.py", ROOT / "models/layouts.py"]
    assert {file.name: found for file in shared if (found := families_named(file.read_text()))} == {}
