"""Images in the files of samples and evaluations, and in the report."""

import subprocess
from dataclasses import replace

import pytest
from browser import CHROMIUM
from pictures import png
from recorded_runs import STEP, make_group
from transformers.image_utils import load_image

from megarl.cli import main
from megarl.commands.report import thumbnails
from megarl.commands.report.runs import read_run
from megarl.commands.report.samples import choose_samples
from megarl.config import parse_config
from megarl.data.images import ImageStore
from megarl.monitoring.logger import RunLog
from megarl.samples.table import stored_samples
from megarl.types import Rollout


@pytest.fixture
def recorded(tmp_path):
    """A run's folder, its group, and three images: the prompt's, a tool's, and one that is gone."""
    sections = {"model": {"path": "built-in"}, "data": {"train": "arithmetic", "image_cache": str(tmp_path / "cache")}}
    config = parse_config(sections | {"run": {"dir": str(tmp_path / "run")}})
    images = [
        ImageStore(config.data).reference(png(i, *size), None) for i, size in enumerate([(640, 80), (40, 30), (9, 9)])
    ]
    (tmp_path / images[2].path).unlink()
    group = make_group("train/1", 2, 0, "It is {}.")
    group.prompt = replace(group.prompt, images=(images[0],))
    given = [{"role": "tool", "content": "<image><image>", "image_files": [*map(vars, images[1:])]}]
    turn = {"after": None, "given": given, "message": {"role": "assistant", "content": "1"}, "tokens": 5}
    group.samples[0].episode = {"turns": [turn]}
    with RunLog(config, leads=True) as log:
        log.step(1, STEP, Rollout([group]))
    return tmp_path / "run", group, images


def test_the_page_has_thumbnails_up_to_its_budget_and_says_what_it_lacks(recorded, monkeypatch):
    folder, group, images = recorded
    chosen = choose_samples([run := read_run(folder)])
    assert chosen["prompts"] == [("train/1", "What is train/1?", "1", vars(images[0]))]
    sizes = {digest: load_image(url).size for digest, url in chosen["thumbnails"].items()}
    assert sizes == {images[0].digest: (512, 64), images[1].digest: (40, 30)}
    assert run.remarks == [f"1 images are missing or have changed since the run, such as {images[2].path}"]
    monkeypatch.setattr(thumbnails, "BYTES", len(chosen["thumbnails"][images[0].digest]))
    assert [*choose_samples([run := read_run(folder)])["thumbnails"]] == [images[0].digest]
    assert "2 of 3 images are shown by name only" in run.remarks[0]
    saved, *_ = stored_samples([group], "eval", None)
    assert saved.images == [vars(images[0])]


@pytest.mark.full
@pytest.mark.processes
@pytest.mark.needs("chromium")
def test_the_browser_shows_the_images_of_the_prompt_and_of_tools(recorded, tmp_path):
    main(["report", str(recorded[0]), "--out", str(page := tmp_path / "page.html")])
    browser = [*CHROMIUM, "--dump-dom", "--virtual-time-budget=20000", f"--user-data-dir={tmp_path / 'profile'}"]
    done = subprocess.run([*browser, page.as_uri()], capture_output=True, text=True, timeout=300)
    assert [line for line in done.stderr.splitlines() if "CONSOLE" in line] == []
    shown = done.stdout.partition("<h3>Prompt</h3>")[2].partition("</article>")[0]
    assert [part.count('<img src="data:image/webp') for part in shown.split("<h3>Episode</h3>")] == [1, 1]
    assert f"image: {recorded[2][2].path}, 9 × 9" in shown
