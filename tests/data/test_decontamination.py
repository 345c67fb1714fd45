from megarl.data.decontamination import MOST_PROBLEMS, Overlaps, canonical

LONG = "A farmer puts 12 crates on a cart, each with 30 pears, and sells 5 crates on the way there. How many are left?"


def evaluation(*texts, ngram=13):
    problems = Overlaps(ngram)
    for number, text in enumerate(texts, 1):
        problems.add(f"set:{number}", text)
    return problems


def test_spacing_case_dollars_and_width_make_no_difference_but_operators_do():
    assert canonical("What is  $2 + 3$?\n") == canonical("what IS $2+3$?") == canonical("What is 2＋3?")
    assert canonical("2+3") != canonical("2-3") != canonical("23")
    assert canonical("1  1/2 + 3") == canonical("$1$ $1/2$ + 3") != canonical("11/2 + 3")
    assert canonical("5²") == canonical("5^2") != canonical("52")


def test_thirteen_words_in_a_row_are_found_inside_another_problem():
    run = " ".join(LONG.split()[3:16])
    found = evaluation("something else entirely", LONG).find(f"Maria knows that {run.replace(',', ' ;')} (at dawn).")
    assert found and found.problem == "set:2" and len(found.how.split()) == 13


def test_a_run_is_found_at_either_end_of_both_problems():
    words = LONG.split()
    for run in (words[:13], words[-13:]):
        for text in ([*run, "said", "Maria"], ["Maria", "said", *run]):
            assert evaluation(LONG).find(" ".join(text)), text


def test_twelve_words_in_a_row_are_not():
    words = LONG.replace(",", "").split()
    assert evaluation(LONG).find(" ".join(["Then", *words[3:15], "happens"])) is None


PHRASE = "Then it is m/n, where m and n are relatively prime positive integers. Find m + n."


def test_a_phrase_that_many_problems_have_tells_nothing_but_a_third_of_a_problem_does():
    story = " ".join(f"word{i}" for i in range(40))
    assert evaluation(f"{story} {PHRASE}").find(f"Two dice are thrown. {PHRASE}") is None
    assert evaluation(f"{story} {PHRASE}").find(f"word20 {story[-80:]} {PHRASE}")


def test_problems_that_share_a_context_are_each_found_by_their_own_part_of_it():
    context, long = (" ".join(f"{name}{i}" for i in range(count)) for name, count in (("here", 50), ("there", 150)))
    problems = evaluation(f"{context} {long}", f"{context} How many are left in the end?")
    assert problems.find(f"{context} What remains?").problem == "set:2"


def test_a_phrase_of_very_many_evaluation_problems_is_not_compared():
    texts = [f"Take {number}. {PHRASE}" for number in range(MOST_PROBLEMS + 1)]
    assert evaluation(*texts[:-1]).find(PHRASE) and not evaluation(*texts).find(PHRASE)


def test_several_passages_count_together():
    words = [f"word{i}" for i in range(100)]
    changed = [f"other{i}" if i % 15 == 14 else word for i, word in enumerate(words)]
    assert evaluation(" ".join(words)).find(" ".join(changed))
    passages = [*words[:20], *(f"other{i}" for i in range(40)), *words[60:80]]
    assert evaluation(" ".join(words)).find(" ".join(passages))
    assert not evaluation(" ".join(words)).find(" ".join(passages[:50]))


def test_the_length_of_the_run_is_chosen():
    words = LONG.replace(",", "").split()
    assert evaluation(LONG, ngram=5).find(" ".join(["Then", *words[3:12], "happens"]))
