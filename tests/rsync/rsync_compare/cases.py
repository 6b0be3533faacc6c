"""Makes a case from a seed: trees, older copies, options and paths."""

import os
import re
from dataclasses import dataclass, field, replace
from random import Random

NAMES = ["a", "b", "c", "a.o", "b.txt", "a-", "a~", ".h", "x y", "é", "[c]", "#d"]
TARGETS = ["a", "b", "../a", "a/b", "nowhere", "../outer", "../../outer/a", "a/../b", "/nowhere"]
PATTERNS = ["a", "b", "c/", "*.o", "/a", "/src/b", "a/*", "a/b", "**/c", "a/**", "b/***", "/*/a"]
PATTERNS += ["?", "[ab]*", "[![:alpha:]]*", "*/", "*", "x y", r"\[c]", "a**b", "#d", "*~", ".*"]
FILE_MODES = [0o644, 0o644, 0o600, 0o755, 0o444, 0o664, 0o4755, 0o2750]
DIRECTORY_MODES = [0o755, 0o755, 0o700, 0o775, 0o555, 0o2755, 0o1777]
TIMES = [seconds * 10**9 for seconds in (1_400_000_000, 1_500_000_000, 1_500_000_001)]
TIMES += [1_600_000_000_123_456_789]
OWNERS = [(0, 0), (0, 0), (1, 1), (5000, 5002), (0, 5002)]
USER = 4001

BASES = ["-a"] * 12 + ["-r", "-rt", "-rlt", "-rlp", "-rtog", "-rltD", "-dlt", "-dlptgo", "-lt"]
# Each line is a chance in percent, and options of which one is then taken.
OPTIONS = """
30 --delete --delete --del --delete-after --delete-before --delete-delay --delete-excluded
4 --max-delete=0 --max-delete=2 --max-delete=100
8 --force
10 -n
12 -H
8 -X
8 -A
6 -E
6 -O -J
14 -c -I --size-only --modify-window=1 --modify-window=-1
12 -u --existing --ignore-existing
6 --max-size=10 --min-size=10 --max-size=1k
16 -L -k --safe-links --copy-unsafe-links
5 -K
8 -m
8 --no-perms --no-times --no-owner --no-group --no-links --no-D --no-specials
6 --chmod=D750,F640 --chmod=go-w --chmod=u+rw,Fa+X --chmod=ugo=rwX
5 --chown=4001:4002 --chown=:daemon --chown=daemon --numeric-ids
10 -b -b,--suffix=.old --backup-dir=../before --backup-dir=../before,--suffix=.old
8 --link-dest=../older
5 --remove-source-files
4 --delay-updates
2 --append-verify
3 --mkpath
2 --ignore-missing-args
3 -i
10 -z -S -W -s --partial --fsync --preallocate --fuzzy --bwlimit=100m --timeout=60 -h
"""


@dataclass(frozen=True)
class Entry:
    kind: str  # file, dir, mount, link, hard, pipe or device
    content: str  # of a file; the target of a link; the first name of a hard link
    mode: int
    owner: tuple[int, int]
    modified: int
    attribute: bytes = b""
    acl_user: int = 0


Tree = dict[str, Entry]


@dataclass
class Case:
    tree: Tree
    way: str
    user: int
    options: list[str] = field(default_factory=list)
    sources: list[str] = field(default_factory=list)
    destination: str = "dst/"

    def has(self, *prefixes: str) -> bool:
        return any(option.startswith(prefixes) for option in self.options)

    def place(self, name: str) -> str:
        """Returns the path for a name in the output."""
        is_renamed = self.destination in self.tree and self.tree[self.destination].kind != "dir"
        return self.destination if is_renamed else os.path.normpath(f"{self.destination}/{name}")

    def keeps_modes(self) -> bool:
        options = [it for it in self.options if re.match("-a|-[a-z]*p|-A|--no-perms", it)]
        return bool(options) and options[-1] != "--no-perms"


def random_entry(rng: Random, kind: str) -> Entry:
    content = rng.choice(["", "one", "two", "one and more", "0123456789" * 300])
    if kind == "link":
        content = rng.choice(TARGETS)
    elif rng.random() < 0.01:
        content *= 500
    mode = rng.choice(DIRECTORY_MODES if kind == "dir" else FILE_MODES)
    entry = Entry(kind, content, mode, rng.choice(OWNERS), rng.choice(TIMES))
    if kind in ("file", "dir") and rng.random() < 0.25:
        attribute, user = rng.choice([b"", b"1", b"2"]), rng.choice([0, 1, 5000])
        return replace(entry, attribute=attribute, acl_user=user)
    return entry


def random_tree(rng: Random, top: str, depth: int) -> Tree:
    tree = {top: random_entry(rng, "dir")}
    names = rng.choices(NAMES, [5, 5, 4] + [1] * (len(NAMES) - 3), k=rng.randint(0, 2 + 2 * depth))
    for path in (f"{top}/{name}" for name in dict.fromkeys(names)):
        kind = rng.choices(["file", "dir", "link", "pipe", "device"], [20, 7 * depth, 5, 1, 1])[0]
        is_dir = kind == "dir"
        tree |= random_tree(rng, path, depth - 1) if is_dir else {path: random_entry(rng, kind)}
    return tree


def add_hard_links(rng: Random, tree: Tree) -> Tree:
    files = [path for path, entry in tree.items() if entry.kind == "file"]
    for at, path in enumerate(files):
        first = rng.choice(files[: at + 1])
        if rng.random() < 0.2 and first != path and tree[first].kind == "file":
            tree[path] = replace(tree[first], kind="hard", content=first)
    return tree


def older_copy(rng: Random, source: Tree, top: str) -> Tree:
    """Returns a copy of `src` at `top`, in which some entries are missing, differ or are extra."""
    copy: Tree = {}
    for path, entry in source.items():
        path, luck = top + path.removeprefix("src"), rng.random()
        parent = copy.get(os.path.dirname(path))
        if path != top and (not parent or parent.kind != "dir" or luck < 0.15):
            continue
        if entry.kind == "hard":
            first = top + entry.content.removeprefix("src")
            is_linked = first in copy and copy[first].kind == "file" and luck > 0.5
            entry = replace(entry, content=first) if is_linked else source[entry.content]
        other = random_entry(rng, entry.kind)
        if path != top and luck < 0.25:
            entry = random_entry(rng, rng.choice(["file", "dir", "link"]))
        elif luck < 0.6 and entry.kind != "hard":
            parts = ["content", "mode", "owner", "modified", "attribute", "acl_user"]
            entry = replace(entry, **{part: getattr(other, part) for part in rng.sample(parts, 2)})
        copy[path] = entry
    for path in [path for path, entry in copy.items() if entry.kind == "dir"]:
        stray = f"{path}/{rng.choice(NAMES)}"
        if stray not in copy and rng.random() < 0.5:
            is_dir = rng.random() < 0.4
            copy |= random_tree(rng, stray, 1) if is_dir else {stray: random_entry(rng, "file")}
    return copy


def text_file(lines: list[str], end: str = "\n") -> Entry:
    return Entry("file", "".join(line + end for line in lines), 0o644, (0, 0), TIMES[1])


def random_rule(rng: Random) -> str:
    kinds = ["-", "-", "-", "+", "+", "P", "R", "H", "S", "-p", "-s", "-r", "exclude", "-!", "-/"]
    return "!" if rng.random() < 0.03 else f"{rng.choice(kinds)} {rng.choice(PATTERNS)}"


def add_filters(rng: Random, case: Case, end: str) -> None:
    for number in range(rng.choice([0, 0, 0, 1, 2, 4])):
        form, name = rng.random(), f"rules{number}"
        if form < 0.45:
            option = rng.choice(["--exclude", "--exclude", "--include"])
            case.options.append(f"{option}={rng.choice(PATTERNS)}")
        elif form < 0.8:
            case.options.append(f"--filter={random_rule(rng)}")
        elif form < 0.9:
            lines = [rng.choice(["", "", "+ ", "- ", "; "]) + it for it in rng.sample(PATTERNS, 3)]
            case.tree[name] = text_file(lines, end)
            case.options.append(rng.choice(["--exclude-from=", "--include-from="]) + name)
        else:
            case.tree[name] = text_file([random_rule(rng) for _ in range(3)], end)
            case.options.append(f"--filter={rng.choice(['.', 'merge', '.p'])} {name}")


def add_rule_files(rng: Random, case: Case, source: Tree, end: str) -> None:
    modifiers = rng.choice(["F", "FF", "", "n", "e", "-", "+", "w-"])
    is_short = modifiers.startswith("F")
    case.options.append(f"-{modifiers}" if is_short else f"--filter=:{modifiers} .rsync-filter")
    for path in [path for path, entry in source.items() if entry.kind == "dir"]:
        if rng.random() < 0.5:
            is_plain = modifiers.endswith(("-", "+"))
            rules = [rng.choice(PATTERNS) if is_plain else random_rule(rng) for _ in range(2)]
            source[f"{path}/.rsync-filter"] = text_file(rules, end)


def choose_paths(rng: Random, case: Case, source: Tree, end: str) -> str:
    """Sets sources and destination. Returns the path at which most of `src` arrives."""

    def some(count: int) -> list[str]:
        paths = rng.choices(list(source), k=count)
        paths = [path + rng.choice(["", "/"]) * (source[path].kind == "dir") for path in paths]
        return paths + ["src/missing"] * (rng.random() < 0.1)

    form = rng.choices(["content", "dir", "merge", "some", "relative", "list"], [9, 4, 2, 2, 2, 2])
    case.destination = rng.choice(["dst/"] * 8 + ["dst"] * 4 + ["new", "new/", "new/er/"])
    match form[0]:
        case "content":
            case.sources = [rng.choice(["src/", "src/", "src/."])]
        case "dir":
            case.sources = ["src"]
            return "dst/src"
        case "merge":
            case.sources = rng.sample(["src/", "outer/", rng.choice(["outer/a", "src/a"])], 2)
        case "some":
            case.sources = some(rng.choice([1, 1, 3]))
            case.destination = rng.choice([case.destination, "dst/a"])
        case "relative":
            case.options += ["-R"] + ["--no-implied-dirs"] * (rng.random() < 0.15)
            start = rng.choice(["src/", "src/./", "./src/"])
            case.sources = [path.replace("src/", start, 1) for path in some(rng.randint(1, 3))]
            return "dst" if start == "src/./" else "dst/src"
        case _:
            lines = [path.replace("src", rng.choice(["", "."]), 1) for path in some(4)]
            case.tree["list"] = text_file(lines, end)
            case.options += ["--files-from=list", *rng.choice([[], [], ["-r"], ["--no-R"]])]
            case.sources = ["src"]
    return "dst"


def add_rare_forms(rng: Random, case: Case, source: Tree) -> None:
    for path, entry in case.tree.items():
        is_older = path.startswith("dst") and path.endswith(".rsync-filter")
        if is_older and entry.kind == "file" and not entry.content.endswith(("\n", "\0")):
            case.tree[path] = replace(entry, content=random_rule(rng))
    if case.user and rng.random() < 0.3:
        path = rng.choice(list(source))
        if source[path].kind in ("file", "dir"):
            mode = rng.choice([0, 0o444]) if source[path].kind == "dir" else 0
            case.tree[path] = replace(case.tree[path], mode=mode)
    if case.way == "pull" and case.sources == ["src/"] and rng.random() < 0.3:
        case.sources = [rng.choice(["src/*", "src/[ab]*", "s?c/"])]
    if rng.random() < 0.08:
        case.options.append("-v")
    # rsync refuses these pairs.
    if case.has("--delay-updates", "-W") and case.has("--append-verify"):
        case.options.remove("--append-verify")
    if rng.random() < 0.15 and not case.has("--delay-updates"):
        case.options += rng.choice([["--inplace"], ["--inplace"], ["--inplace", "-S"]])
    if rng.random() < 0.1:
        case.options.append(rng.choice(["-C", "-C", "--filter=-C", "--insecure-links"]))


def random_case(seed: int) -> Case:
    rng = Random(seed)
    way = rng.choices(["local", "push", "pull"], [6, 1, 1])[0]
    case = Case(random_tree(rng, "outer", 1), way, USER if rng.random() < 0.15 else 0)
    source = add_hard_links(rng, random_tree(rng, "src", 2))
    case.options += [rng.choice(BASES), "-i"]
    for chance, *choices in map(str.split, OPTIONS.strip().splitlines()):
        if rng.randrange(100) < int(chance):
            case.options += re.split(",(?=--)", rng.choice(choices))
    end = "\0" if rng.random() < 0.05 else "\n"
    case.options += ["--from0"] * (end == "\0")
    add_filters(rng, case, end)
    if rng.random() < 0.1:
        add_rule_files(rng, case, source, end)
    top = choose_paths(rng, case, source, end)
    case.tree |= source | {"dst": random_entry(rng, "dir")}
    if rng.random() < 0.8:
        case.tree |= older_copy(rng, source, top)
    if case.has("--link-dest"):
        case.tree["older"] = random_entry(rng, "dir")
        case.tree |= older_copy(rng, source, top.replace("dst", "older"))
    if rng.random() < 0.03:
        case.options += rng.choice([["-x"], ["-xx"], []])
        case.tree |= random_tree(rng, "src/m", 1)
        case.tree |= random_tree(rng, f"{top}/m", 1) if top in case.tree else {}
        case.tree["src/m"] = replace(case.tree["src/m"], kind="mount")
    add_rare_forms(rng, case, source)
    return case
