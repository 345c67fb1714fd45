from megarl.data.decontamination import EvaluationProblems, Instructions, Match, canonical

LONG = "A farmer puts 12 crates on a cart, each with 30 pears, and sells 5 crates on the way there. How many are left?"


def evaluation(*texts, ngram=13):
    problems = EvaluationProblems(ngram)
    for number, text in enumerate(texts, 1):
        problems.add(f"set:{number}", text)
    return problems


def test_spacing_case_dollars_and_width_make_no_difference_but_operators_do():
    assert canonical("What is  $2 + 3$?\n") == canonical("what IS $2+3$?") == canonical("What is 2＋3?")
    assert canonical("2+3") != canonical("2-3") != canonical("23")
    assert canonical("1  1/2 + 3") == canonical("$1$ $1/2$ + 3") != canonical("11/2 + 3")
    assert canonical("5²") == canonical("5^2") != canonical("52")


def test_the_same_problem_is_found_however_it_is_set():
    assert evaluation("Compute $2+3$.").find("compute 2 + 3.") == Match("set:1", "same text")
    assert evaluation(LONG).find(LONG.upper()) == Match("set:1", "same text")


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


def test_a_short_evaluation_problem_is_found_only_as_the_same():
    short = evaluation("What is 2 + 3?")
    assert short.find("what is 2+3 ?") and not short.find("Tim asks: What is 2 + 3? He adds 4 and doubles it.")
    assert not short.find("What is 2 - 3?")


PHRASE = "Then it is m/n, where m and n are relatively prime positive integers. Find m + n."


def test_a_phrase_that_many_problems_have_tells_nothing_but_a_third_of_a_problem_does():
    story = " ".join(f"word{i}" for i in range(40))
    assert evaluation(f"{story} {PHRASE}").find(f"Two dice are thrown. {PHRASE}") is None
    assert evaluation(f"{story} {PHRASE}").find(f"word20 {story[-80:]} {PHRASE}")


def test_problems_that_share_a_context_are_each_found_by_their_own_part_of_it():
    context, long = (" ".join(f"{name}{i}" for i in range(count)) for name, count in (("here", 50), ("there", 150)))
    problems = evaluation(f"{context} {long}", f"{context} How many are left in the end?")
    assert problems.find(f"{context} What remains?").problem == "set:2"


def test_what_all_problems_of_a_source_say_is_no_part_of_them():
    words = "Let's think step by step and output the final answer within \\boxed{}."
    asked = [f"{problem} {words}" for problem in (LONG, "What is 2+3?", "What is 4+5?")]
    instruction = Instructions(asked)
    assert [instruction.without(text) for text in asked] == [LONG, "What is 2+3?", "What is 4+5?"]
    assert Instructions(["What is 2+3?", "What is 4+5?"] * 3).without("What is 2+3?") == "What is 2+3?"
    assert evaluation("What is 2+3?").find(asked[1], instruction) == Match("set:1", "same text")
    asking = EvaluationProblems()
    for number, text in enumerate(asked):
        asking.add(f"set:{number}", text, instruction)
    assert asking.find("What is 4+5?") == Match("set:2", "same text") and asking.find(LONG)
    assert asking.find(f"What is 6+7? {words}", instruction) is None


def test_questions_that_many_problems_ask_tell_them_apart():
    numbers = [f"Two numbers are {i} and {2 * i}." for i in range(5)]
    sums, halves = ([f"{text} What is {asked} of these numbers?" for text in numbers] for asked in ("the sum", "half"))
    problems = EvaluationProblems()
    for number, text in enumerate(sums):
        problems.add(f"set:{number}", text, Instructions(sums))
    assert not any(problems.find(text, Instructions(halves)) for text in halves)


def test_how_to_answer_is_said_in_other_words_and_problems_may_be_repeated():
    ends = "Put your final answer within \\boxed{} please.", "Let's think step by step and answer."
    ours, theirs = ([f"What is {i}+3? {end}" for i in range(5)] for end in ends)
    story = "Let m and n be relatively prime positive integers that Ann has chosen for this."
    long = [f"{LONG.replace('12', str(i))} {story}" for i in range(3)]
    problems = EvaluationProblems()
    for number, text in enumerate([*theirs, *long], 1):
        problems.add(f"set:{number}", text, Instructions([*theirs, *long] * 32))
    assert all(problems.find(text, Instructions(ours)) for text in ours)
    assert problems.find(f"Today {long[0]}", Instructions(ours))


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
