"""The main table of arXiv 2504.11343 (table 1), for a study to stand beside.

Its numbers are avg@16 in percent, at temperature 1 and with at most 4096 tokens. Those of version 1 come from a
published summary of that version. differences.md lists how study_paper differs from the authors' scripts.
"""

from typing import NamedTuple

SOURCE = "arXiv 2504.11343, table 1"
SETS = {
    "math500": "MATH500",
    "minerva": "Minerva Math",
    "olympiadbench": "OlympiadBench",
}  # by their names in data.eval
START = "(start)"
GRADERS = {"verl_math_verify": "the authors' grader", "math": "megarl's grader"}  # by reward.name
Rows = dict[str, tuple[float, float, float, float]]  # recipe -> the SETS, and their mean as printed


class Table(NamedTuple):
    model: str
    rows: Rows  # of version 2
    first_version: Rows = {}


TABLES = {
    "qwen2_5_math_7b": Table(
        "Qwen2.5-Math-7B",
        {
            START: (41.3, 11.0, 18.6, 23.6),
            "raft": (77.4, 40.8, 38.6, 52.3),
            "raft_pp": (80.2, 44.9, 43.3, 56.1),
            "iterative_dpo": (76.0, 31.2, 39.3, 48.8),
            "reinforce": (80.1, 40.7, 40.9, 53.9),
            "grpo": (81.3, 45.5, 42.2, 56.3),
            "ppo": (79.0, 39.3, 39.1, 52.5),
            "reinforce_rej": (81.9, 44.2, 43.1, 56.4),
        },
        {
            START: (41.3, 11.0, 18.6, 23.6),
            "raft": (77.4, 34.4, 37.8, 49.9),
            "raft_pp": (80.5, 35.8, 41.2, 52.5),
            "iterative_dpo": (75.7, 30.5, 38.3, 48.2),
            "reinforce": (80.6, 36.1, 42.1, 52.9),
            "grpo": (81.6, 36.7, 43.3, 53.9),
            "ppo": (79.6, 34.8, 41.1, 51.8),
        },
    ),
    "llama_3_2_3b": Table(
        "Llama-3.2-3B-Instruct",
        {
            START: (26.3, 7.4, 5.5, 13.1),
            "raft": (46.1, 17.6, 13.9, 25.9),
            "raft_pp": (47.4, 19.1, 16.3, 27.6),
            "reinforce": (45.9, 13.7, 13.0, 24.2),
            "grpo": (49.2, 19.3, 16.8, 28.4),
            "ppo": (46.5, 19.0, 15.1, 26.9),
            "reinforce_rej": (50.1, 19.3, 16.1, 28.5),
        },
    ),
}
