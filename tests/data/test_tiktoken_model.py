"""A tokenizer that is remote code around tiktoken converts without being run, and then tokenizes as tiktoken does."""

import base64
import json

import pytest

from megarl.data.chat.tiktoken_model import convert_tokenizer
from megarl.data.chat.tokenizer import load_tokenizer
from megarl.types import UserError

# Like Moonlight's, and unlike the one that transformers assumes, it splits at Han characters and at capitals.
PARTS = [r"[\p{Han}]+", r" ?\p{Lu}*[\p{Ll}\p{Lo}&&[^\p{Han}]]+", r"\p{N}{1,3}", r"\s+(?!\S)", r"[\s\S]"]
MERGED = ["ab", "aB", "Bc", "abc", " a", " ab", "12", "23", "123", "34", "  "]
RANKS = [bytes([i]) for i in range(256)] + [token.encode() for token in MERGED] + [b"a\xe4", b"\xe4\xb8", "中".encode()]
SPECIAL = {"[BOS]": len(RANKS), "[EOS]": len(RANKS) + 1, "<|call|>": len(RANKS) + 4, "[PAD]": len(RANKS) + 9}
TEXTS = ["aBc abc ab", "a中文a", "12345  +\n 23", "[BOS]a<|call|> ab[EOS]", "é🙂 "]


@pytest.fixture
def folder(tmp_path):
    lines = (f"{base64.b64encode(token).decode()} {rank}\n" for rank, token in enumerate(RANKS))
    (tmp_path / "tiktoken.model").write_text("".join(lines))
    code = f"raise SystemExit('it was run')\nclass TikTokenTokenizer:\n    pat_str = '|'.join({PARTS!r})\n"
    (tmp_path / "tokenization_own.py").write_text(code)
    settings = {
        "added_tokens_decoder": {i: {"content": text, "special": text != "<|call|>"} for text, i in SPECIAL.items()},
        "auto_map": {"AutoTokenizer": ["tokenization_own.TikTokenTokenizer", None]},
        "tokenizer_class": "TikTokenTokenizer",
        "chat_template": "{{ messages[0].content }}[EOS]",
    }
    settings |= {f"{name}_token": f"[{name.upper()}]" for name in ("bos", "eos", "pad")}
    (tmp_path / "tokenizer_config.json").write_text(json.dumps(settings))
    (tmp_path / "config.json").write_text(json.dumps({"model_type": "deepseek_v3"}))
    return tmp_path


def test_the_error_names_the_command_after_which_text_is_tokenized_as_by_tiktoken(folder):
    tiktoken = pytest.importorskip("tiktoken")
    with pytest.raises(UserError, match=f"never run; .*megarl convert tokenizer {folder}"):
        load_tokenizer(folder)
    published = (folder / "tokenizer_config.json").read_bytes()
    convert_tokenizer(folder)
    assert (folder / "tokenizer_config.json.1.bak").read_bytes() == published
    ranks = {token: rank for rank, token in enumerate(RANKS)}
    theirs = tiktoken.Encoding("own", pat_str="|".join(PARTS), mergeable_ranks=ranks, special_tokens=SPECIAL)
    ours = load_tokenizer(folder)
    for text in TEXTS:
        assert ours.encode(text) == theirs.encode(text, allowed_special="all")
        assert ours.decode(ours.encode(text)) == text
    assert ours.decode(ours.encode(TEXTS[3]), skip_special_tokens=True) == "a<|call|> ab"
    assert (ours.eos_token_id, len(ours)) == (SPECIAL["[EOS]"], SPECIAL["[PAD]"] + 1) and ours.chat_template
    with pytest.raises(UserError, match="nothing to convert"):
        convert_tokenizer(folder)


@pytest.mark.parametrize(
    ("file", "text", "words"),
    [
        ("tokenization_own.py", None, "tokenization_own.py is missing"),
        ("tokenization_own.py", "pat_str = '|'.join([open('x').read()])", "no literal pat_str"),
        ("tokenization_own.py", "pat_str = '('", "can't be converted"),
        ("tokenization_own.py", "<html>", "can't be converted"),
        ("tiktoken.model", "YQ== 0\n", "lacks tokens"),
        ("tiktoken.model", "<html>", "can't be converted"),
        ("tiktoken.model", "version https://git-lfs.github.com/spec/v1\n", "git-lfs pointer"),
        ("tokenizer_config.json", '{"auto_map": ["tokenization_own.Own", null]}', "added_tokens_decoder"),
    ],
)
def test_what_cannot_be_converted_is_refused_in_a_line_and_left_as_it_is(folder, file, text, words):
    (folder / file).unlink()
    if text:
        (folder / file).write_text(text)
    before = {path: path.read_bytes() for path in folder.iterdir()}
    with pytest.raises(UserError, match=words) as caught:
        convert_tokenizer(folder)
    assert "\n" not in str(caught.value)
    assert {path: path.read_bytes() for path in folder.iterdir()} == before
