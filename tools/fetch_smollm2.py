"""Download SmolLM2-135M-Instruct from the Hugging Face hub into a folder, which is complete or absent afterwards.

python tools/fetch_smollm2.py models/smollm2-135m-instruct
"""

import argparse
import tempfile
from pathlib import Path

from huggingface_hub import snapshot_download

from megarl.runtime.outputs import publish

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
PARTS = ["config.json", "generation_config.json", "model.safetensors", "tokenizer.json", "tokenizer_config.json"]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("out", type=Path, metavar="OUT", help="folder to write")
    out = parser.parse_args().out
    if all((out / name).is_file() for name in PARTS):
        print(f"{out} is complete already")
        return
    if out.exists():
        raise SystemExit(f"{out} exists but isn't a complete model folder; remove it or choose another")
    out.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=out.parent, prefix=".fetch_") as temporary:
        folder = Path(temporary) / "model"
        try:
            snapshot_download(MODEL, local_dir=folder, allow_patterns=PARTS)
        except OSError as error:
            raise SystemExit(f"{MODEL} can't be downloaded: {str(error).splitlines()[0]}") from None
        publish(folder, out)
    print(f"{out}: {MODEL}")


if __name__ == "__main__":
    main()
