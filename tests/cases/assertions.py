#!/usr/bin/env python3
"""assertions.py FILE...: names the lines of these shell files that look like assertions, but cannot fail a case.

A case fails through `set -e`. That ignores the left half of `A && B`, and all of `! A`. Write A and B on lines of their
own, and `ends CODE A` for a command that must fail.
"""
import re
import sys

CLOSERS = {"'": "'", '"': '"', "(": ")", "[[": "]]"}
TOKEN = re.compile(r"\\.|(?<![^\s;])#[^\n]*|(?<!<)<<-?['\"]?(\w+)['\"]?|\$\(|\[\[ | \]\]|.", re.S)


def bare(text):
    """The text without comments, here-documents, and what is in quotes or brackets. Lines keep their numbers."""
    out, inside, ending, at = [], [], None, 0
    while at < len(text):
        match, within = TOKEN.match(text, at), inside[-1] if inside else None
        token = text[at] if within == "'" or (within == '"' and text[at] not in "\\$") else match[0]
        at += len(token)
        word = token.strip(" ").removeprefix("$")
        if within and word == CLOSERS[within]:
            inside.pop()
        elif word in CLOSERS and (within not in ("'", '"') or token == "$("):
            inside.append(word)
            out.append("_")
        elif token.startswith("<<"):
            ending = match[1]
        elif token == "\n" and ending:
            end = text.index(f"\n{ending}\n", at - 1) + len(ending) + 1
            out.append("\v" * text.count("\n", at - 1, end))
            at, ending = end, None
        elif token == "\\\n" or (token == "\n" and inside):
            out.append("\v")
        elif not inside and not token.startswith("#"):
            out.append(token)
    # A vertical tab stands for the end of a line within a statement.
    return re.sub(r"(&&|\|)\n", "\\1\v", "".join(out))


def toothless(text):
    """The numbers of the lines whose statement ignores a failure."""
    statements, number = bare(text).split("\n"), 1
    for statement, following in zip(statements, statements[1:] + [""]):
        words = " ".join(statement.split())
        is_condition = re.match(r"(if|elif|while|until) ", words)
        is_handled = re.search(r"\|\||&& (false|return|exit|continue|break)\b|} \|", words)
        # A function's last status is its result, and the caller fails by that.
        is_result = re.match(r"\w+_ {", words) or following == "}" or words.endswith(";;")
        if re.search(r"&&|^! ", words) and not (is_condition or is_handled or is_result):
            yield number
        number += statement.count("\v") + 1


# This check must be able to fail too.
SAMPLE = r"""case_sample() {
    [ ! -e "$(data "a")" ] && [ ! -e b ]
    cat <<END
it's && so
END
    ! grep a b
    { head && cat; } <a >b
    a &&
        b
    eventually eval 'a && b' "$(c && d)" $# # e && f
    [[ a && b ]]
    a && b || skip
    short() { a && b; }
    a && b
}
"""
assert list(toothless(SAMPLE)) == [2, 6, 7, 8], list(toothless(SAMPLE))

found = [f"{path}:{line}" for path in sys.argv[1:] for line in toothless(open(path, encoding="utf-8").read())]
for place in found:
    print(f"{place}: a failure left of && or behind ! does not fail the case", file=sys.stderr)
sys.exit(bool(found))
