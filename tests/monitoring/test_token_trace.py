"""The text of single tokens; what they were worth is checked in whole runs."""

import numpy as np
from odd_tokenizers import byte_level

from megarl.monitoring.token_trace import texts


def test_the_texts_of_tokens_are_the_whole_text_in_whole_characters():
    tokenizer = byte_level()
    text = " 5 × 7 =  35 🙂</s>"
    ids = np.array(tokenizer(text)["input_ids"], np.int32)
    pieces = texts(tokenizer, ids)
    assert "".join(pieces) == text and len(pieces) == len(ids)
    assert {"×", "🙂", "</s>", " "} <= set(pieces) and "" in pieces


def test_bytes_that_are_no_character_are_shown_as_such():
    tokenizer = byte_level()
    part, *_ = tokenizer("🙂")["input_ids"]
    pieces = texts(tokenizer, np.array([part] * 6, np.int32))
    assert len(pieces) == 6 and set("".join(pieces)) == {"�"}
