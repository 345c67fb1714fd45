"""A slice or a sum of splits selects the rows that the datasets library selects, from every kind of source."""

import json

import datasets
import pytest

from megarl.config import DataConfig
from megarl.data.loading import load_problems
from megarl.types import UserError

SPLITS = {
    "train": [{"question": f"{n}+1=", "answer": f"0{n}"} for n in range(11)],
    "test": [{"question": f"{n}+2=", "answer": f"0{n}"} for n in range(4)],
}


@pytest.fixture(scope="module")
def sources(tmp_path_factory):
    folder = tmp_path_factory.mktemp("sources")
    (folder / "shards").mkdir()
    for name, rows in SPLITS.items():
        (folder / "hub" / name).mkdir(parents=True)
        (folder / "hub" / name / "rows.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    sets = datasets.DatasetDict({name: datasets.Dataset.from_list(rows) for name, rows in SPLITS.items()})
    sets.save_to_disk(folder / "dict")
    sets["train"].save_to_disk(folder / "saved")
    sets["train"].to_csv(folder / "rows.csv")
    for index in range(2):
        sets["train"].shard(2, index).to_parquet(folder / f"shards/{index}.parquet")
    return folder


def answers(source, split):
    return [(row.text, row.answer) for row in load_problems(DataConfig(train=str(source), train_split=split), "train")]


def by_the_library(sources, split):
    rows = datasets.load_dataset(str(sources / "hub"), split=split, cache_dir=str(sources / "cache"))
    return [(row["question"], row["answer"]) for row in rows]


@pytest.mark.parametrize("source", ["hub", "dict", "saved", "rows.csv", "shards", "shards/*.parquet"])
@pytest.mark.parametrize("split", ["train[:3]", "train[-2:]", "train[10%:75%]", "train[:2]+train[9:99]"])
def test_a_slice_selects_rows_of_any_source(sources, source, split):
    assert answers(sources / source, split) == by_the_library(sources, split)


@pytest.mark.parametrize("source", ["hub", "dict"])
def test_splits_add_up(sources, source):
    assert answers(sources / source, "test+train[:2]") == by_the_library(sources, "test+train[:2]")


@pytest.mark.parametrize(
    ("source", "split", "words"),
    [
        ("rows.csv", "train[1:2:3]", "is no split; write a slice as"),
        ("rows.csv", "train[20:]", "has none of its 11 rows"),
        ("rows.csv", "train[:2]+test", "has no splits"),
        ("dict", "dev[:2]", "has no split dev; it has: train, test; set data.train_split"),
    ],
)
def test_a_selection_that_cannot_apply_is_refused(sources, source, split, words):
    with pytest.raises(UserError, match=words):
        answers(sources / source, split)


def test_generated_problems_take_a_limit_instead():
    with pytest.raises(UserError, match="set data.train_limit instead"):
        answers("arithmetic", "train[:5]")


def test_a_known_set_is_sliced_unless_the_split_is_for_another_set(sources):
    def count(*sets):
        data = DataConfig(train="arithmetic", eval=[*sets], eval_split="test[:2]")
        return len(load_problems(data, "eval").by_source()["math500"])

    assert count(f"math500={sources / 'rows.csv'}") == 2
    assert count(f"math500={sources / 'rows.csv'}", str(sources / "dict")) == 11
