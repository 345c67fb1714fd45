"""Launch scripts and files of overrides: what is read, and that nothing is guessed."""

import subprocess
from itertools import product

import pytest

from megarl.commands.migration.reading import overridden, read
from megarl.types import UserError


@pytest.fixture
def settings(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)

    def of(text):
        (file := tmp_path / "job.sh").write_text(text)
        return read(file.relative_to(tmp_path))

    return of


def test_overrides_are_read_from_arrays_and_commands_but_not_from_comments_or_messages(settings):
    found = settings("""#!/bin/bash
        size=4  # a.comment=1, and it's no quote
        echo "a.message=1" b.message=2
        cat <<'END'
a.document='1
END
        FIRST=(a.one=1 # a.old=0
            "+a.two=two words" ++a.three='["x", 3]')
        cd project && python -m trainer "${FIRST[@]}" a.four=1e-6 \\
            a.five=False a.six="'7'" a.seven=null a.eight=['x', 'y'] a.nine={k:1} a.ten=x#y "$@" 2>&1 | tee log
    """)
    assert {key.removeprefix("a."): one.value for key, one in found.items()} == {
        **{"one": 1, "two": "two words", "three": ["x", 3], "four": 1e-6, "five": False, "six": "7", "seven": None},
        **{"eight": ["x", "y"], "nine.k": 1, "ten": "x#y"},
    }
    assert found["a.five"].where == "job.sh, line 10" and not any(one.doubt for one in found.values())


@pytest.mark.parametrize(
    "value",
    ["$N", "${N:-$M}", '"$N/x y"', "$(touch made; echo 4)", "`touch made`", "$((2 * N))", "$((1 / 0))", "$1", "${0%x}"]
    + ["{1,2}", "{1..2}", "data/{a,b}.parquet"],
)
def test_an_expansion_is_neither_run_nor_taken_for_a_value(settings, tmp_path, value):
    found = settings(f"a.first={value} a.second=2\n")
    assert found["a.first"].doubt and not found["a.second"].doubt and not (tmp_path / "made").exists()


@pytest.mark.parametrize(
    "text",
    [
        "if [ -d /x ]; then\n  MORE+=(data.key=1)\nfi",
        "if ls; then MORE=(data.key=1); else MORE=(data.other=1); fi",
        "if ls; then MORE=data.key=1; else MORE=data.other=1; fi",
        'case "$(hostname)" in\n  one) MORE+=(\n data.key=1\n) ;;\nesac',
        "ls &&\n MORE+=(data.key=1)",
        "for i in 1 2; do MORE+=(data.key=$i); done",
        'bash -c "python --flag data.key=1"',
    ],
)
def test_what_depends_on_a_commands_result_is_not_guessed(settings, text):
    found = settings(f"{text}\npython -m t ${{MORE[@]}} data.after=1")
    assert found["data.key"].doubt and not found["data.after"].doubt


@pytest.mark.processes
@pytest.mark.parametrize("exported", [{}, {"SIZE": "3", "KIND": "b"}, {"SIZE": "", "KIND": "other", "EMPTY": ""}])
def test_a_script_is_read_as_bash_runs_it(settings, monkeypatch, exported):
    script = r"""
        set -eo pipefail
        SIZE=${SIZE:-${FALLBACK:-4}} NAME=old
        export NAME="run ${KIND:-a}  $((SIZE + 1))" BEFORE=$NAME
        : "${RATE:=1e-6}"
        length=$(( (SIZE + 2) * 1024 / 3 % 1000 )); length+=0
        MORE=(); flags="f.one=1 f.two=${EMPTY-unset}${KIND:+set}"
        case "${KIND:-a}" in
            a | c) MORE+=(k.kind=first) ;;
            b*) MORE+=(k.kind=second "k.name=$NAME") ;;
            *) if [ -z "$EMPTY" ] && { [ "$SIZE" -gt 4 ] || [[ $KIND == other ]]; }; then MORE=(k.kind=last); fi ;;
        esac
        if (( SIZE % 2 != 0 )); then split=odd; elif ! [ "$KIND" = other ]; then split=even; else split=other; fi
        [ "$SIZE" -gt 3 ] && large=yes || large=no
        (large=subshell)
        launch() { python -m t a.first=$1 a.second=${2:-none} "${MORE[@]}" $flags 2>&1 a.last="\"$RATE\" \$x"; }
        MORE+=(a.length=$length a.split=$split a.large=$large a.name="${NAME}"x a.files="['${HOME}/a', '$HOME/b']")
        launch "$SIZE$BEFORE" "${@:2}" | cat
    """
    for name, value in exported.items():
        monkeypatch.setenv(name, value)
    printed = subprocess.check_output(["bash", "-c", f"python() {{ printf '%q\\n' \"$@\"; }}\n{script}"], text=True)
    found, expected = ({key: (one.value, one.doubt) for key, one in settings(x).items()} for x in (script, printed))
    assert found == expected and len(found) >= 11


@pytest.mark.processes
@pytest.mark.parametrize(
    "script",
    [
        "n=4; f() { local n=9; m=$n; }; f; python -m t a.n=$n a.m=$m",
        "n=4; f() { declare n; n=9; g; }; g() { m=$n; export k=1; }; f; python -m t a.n=$n a.m=$m a.k=$k",
        "n=4; f() { declare -g n=9; }; f; python -m t a.n=$n",
        'n=4; f() { if [ -z "$UNSET" ]; then return; fi; n=9; }; f; m=1; python -m t a.n=$n a.m=$m',
        'f() { n=$1; shift; python -m t a.n=$n "$@"; }; f a.first=1 a.second=2',
        "f() { shift 2; g; python -m t a.n=$1; }; g() { shift; }; f 1 2 3 4",
        "set -eo pipefail; set -- 3 4; set -x; python -m t a.n=${1:-8} a.m=$2",
        'n=${N:-$((1024 * 2))}; m="${M:-$(( (n + $n) / 4 ))}"; python -m t a.n=$n a.m=$m',
        "n=1; f() { m=$n; }; n=2 f; python -m t a.n=$n a.m=$m",
        "n=1; n=2 & { n=3; } & python -m t a.n=$n &\nwait",
        """case ab in "a*") n=2;; 'a?') n=3;; "a"*) n=4;; esac; python -m t a.n=$n""",
        'p="a*"; case ab in "$p") n=2;; $p) n=3;; esac; python -m t a.n=$n',
        """mkdir --help x.{a,b} >/dev/null; python -m t a.n="x{1,2}" a.m=x'{3,4}'""",
    ],
)
def test_functions_arguments_and_calculated_defaults_have_the_values_that_bash_gives_them(settings, script):
    printed = subprocess.check_output(["bash", "-c", f"python() {{ printf '%q\\n' \"$@\"; }}\n{script}"], text=True)
    read, expected = (
        {key: (setting.value, setting.doubt) for key, setting in settings(text).items()} for text in (script, printed)
    )
    assert read == expected


@pytest.mark.parametrize("ending", ["\\\n  # a.old=2 \\", "\\ ", ""], ids=["comment", "space", "no backslash"])
def test_overrides_that_a_slip_has_cut_off_from_the_job_are_refused(settings, ending):
    script = f"python -m t a.first=1 {ending}\n  a.second=3\n"
    with pytest.raises(UserError, match=f"line {script.count('\n')}: the job doesn't get these overrides"):
        settings(script)
    assert len(settings("python -m t a.first=1 \\\n  a.second=3\n")) == 2


def test_a_secret_of_the_environment_is_not_copied(settings, monkeypatch):
    monkeypatch.setenv("JUDGE_API_KEY", "sk-4fj29dkq81mzp0a7")
    found = settings("key=${JUDGE_API_KEY:-none}\npython -m t a.key=$key")["a.key"]
    assert found.value == "$JUDGE_API_KEY" and "secret" in found.doubt


def test_the_last_override_wins_and_then_the_command_line(settings):
    found = settings("a.x=1\na.x=2\na.y=$Y\na.z.k=1\n")
    changed = overridden(found, ["a.y=[1]", "a.z="])
    assert {key: (one.value, one.doubt) for key, one in changed.items()} == {"a.x": (2, ""), "a.y": ([1], "")}
    with pytest.raises(UserError, match="^model: expected key=value"):
        overridden(found, ["model"])


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("a.x=1\na.y='open\n", "job.sh, line 2: not a valid shell script .a quote"),
        ("a.x=$(open", "line 1: not a valid shell script .a quote"),
        ("ls\n", "has no settings"),
        ("python -m t a.x=1 $(cat more)", "may add overrides"),
        ("python -m t a.{x,y}=1 a.z=1", r"a.\{x,y}=1 may add overrides"),
        ("python -m t a.$ROLE.lr=1 a.z=1", r"may add overrides, but the script doesn't set \$ROLE"),
        ("python -m t a.z=1 ${ACTOR}.lr=1", r"may add overrides, but the script doesn't set \$ACTOR"),
        ("a=xx\n" + "a=$a$a\n" * 60, "characters; shorten it"),
        ("a=(x)\n" + "a+=(${a[@]})\n" * 60, "too long"),
        ("f() { f; }\nf", "nested too deeply"),
        ("f0() { x; }\n" + "".join(f"f{i + 1}() {{ f{i}; f{i}; }}\n" for i in range(40)) + "f40", "too long"),
    ],
    ids=lambda text: text[:20],
)
def test_a_file_that_cannot_be_read_gets_one_line(settings, text, said):
    with pytest.raises(UserError, match=said):
        settings(text)


def test_only_the_overrides_of_one_job_count(settings):
    used = 'ONE=(a.x=1)\nMORE+=(a.y=2)\nUNUSED=(a.x=3 a.z=3)\nV=1 python -m t "${ONE[@]}" ${MORE[*]} # "${UNUSED[@]}"'
    assert {key: (one.value, one.doubt) for key, one in settings(used).items()} == {"a.x": (1, ""), "a.y": (2, "")}
    assert list(settings("a=1 b=2 # both\noptim@a.optim=$b\n").values())[0].value == 2
    assert len(settings("model_engine=megatron\n+a.x=1 a.y=2\npython -m t a.z=3\n")) == 4
    with pytest.raises(UserError, match="lines 1 and 3 each start a job"):
        settings("V=1 python -m sft \\\n a.x=1\npython -m rl a.y=2\n")


def test_a_scripts_constants_are_expanded(settings):
    found = settings(
        """n=4 # samples\nset=sums\nfile=./$set/a\nall="['${file}']"\npython -m t a.n=$n a.f="$all" a.t='$n'"""
    )
    assert [(one.value, one.doubt) for one in found.values()] == [(4, ""), (["./sums/a"], ""), ("$n", "")]


@pytest.mark.parametrize(
    "text",
    [
        "n=4\nif x; then n=5; fi",
        "if x; then\nn=4\nfi",
        "x &&\nn=4",
        "n=4 ls",
        "n=4\nread n",
        "n=4\n((n++))",
        "n=4\nm=$((n++))",
        "n=4\n: $((n *= 2))",
        "n=4\nlet n=n*2",
        "declare -i n=4*2",
        "n=4\nf() { x && return; n=5; }\nf",
        "f() { x && shift; n=$1; }\nf 4 5",
        "case a in a) n=4;& b) n=5;; esac",
        "n=4; case ab in a\\*) n=5;; esac",
        "n=4; case ab in [^b]b) n=5;; esac",
        "n=4; case 1 in [[:digit:]]) n=5;; esac",
        "n=4\nsource other.sh",
        "f() {\nn=4\n}",
        "function f {\nn=4\n}",
        "(\nn=4\n)",
        "n=4\nunset n",
        "source other.sh\nn=${n:-4}",
        "n=4\nwhile x; do m=$n; n=5; done; n=$m",
    ],
)
def test_a_variable_that_may_have_another_value_is_not_expanded(settings, text):
    assert settings(f"{text}\npython -m t a.n=$n")["a.n"].doubt


def conditions():
    operands = ["$E", '"$E"', "$U", "${U:-}", '${U:-""}', '""$E', "x$E", "$W", '"$W"', "$G", "$N", "1", "a", "$UID"]
    for opening, closing in (("[", "]"), ("[[", "]]")):
        for left in operands:
            yield from (f"{opening} {operator}{left} {closing}" for operator in ("", "-n ", "-z ", "! -z "))
            for sign, right in product(("=", "!=", "-eq"), ("$E", '"$W"', "$G", "$P", "1")):
                yield f"{opening} {left} {sign} {right} {closing}"
    yield "shopt -s nocasematch; [[ A == a ]]"
    yield "IFS=,; L=a,b; [ $L = a,b ]"


@pytest.mark.processes
def test_a_branch_is_the_one_that_bash_takes_or_else_its_value_is_in_doubt(settings):
    lines = [f"if {condition}; then v{number}=1; else v{number}=0; fi" for number, condition in enumerate(conditions())]
    keys = " ".join(f"a.v{number}=$v{number}" for number in range(len(lines)))
    script = "\n".join(["E=; W='a b'; G='*'; N=1; P='@(a|b)'", *lines, f"python -m t {keys}"])
    printed = subprocess.run(["bash", "-c", f'python() {{ echo "$@"; }}\n{script}'], text=True, capture_output=True)
    expected = dict(word.split("=") for word in printed.stdout.split()[2:])
    sure = {key: str(setting.value) for key, setting in settings(script).items() if not setting.doubt}
    assert [lines[int(key[3:])] for key in sure if sure[key] != expected[key]] == []
    assert len(sure) > len(lines) / 3
