"""The deliberate differences, which docs/reference/rsync.md summarizes.

An exception takes out of the results of rsync and Octopii what it explains, and nothing else.
"""

import os
import re
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass

from .cases import Case

ITEM = re.compile(r"[<>ch.][fdLDS][.+ cstTpoguax]{9} ")


@dataclass
class Result:
    code: int
    lines: list[str]
    files: dict[str, str]
    errors: str

    def items(self) -> dict[str, str]:
        """Returns the flags of -i by name, without those of removals."""
        return {line[12:]: line[:11] for line in self.lines if ITEM.match(line)}

    def set_flags(self, name: str, flags: str) -> None:
        """Changes the line of an entry. It goes if the flags show no change."""
        new = [f"{flags} {name}"] * (flags[0:1] + flags[2:] != "." * 10 and flags[2:3] != " ")
        parts = [new if ITEM.match(line) and line[12:] == name else [line] for line in self.lines]
        self.lines = [line for part in parts for line in part]

    def mode(self, name: str) -> str:
        return self.files[name][:10].lower()

    def rewrite(self, pattern: str, new: str) -> None:
        self.lines = [new if re.fullmatch(pattern, line) else line for line in self.lines]

    def drop(self, pattern: str) -> None:
        self.lines = [line for line in self.lines if not re.fullmatch(pattern, line)]

    def forget(self, pattern: str) -> None:
        self.files = {
            name: it for name, it in self.files.items() if not re.fullmatch(pattern, name)
        }


Explain = Callable[[Case, Result, Result], None]
EXCEPTIONS: list[Explain] = []


def exception(function: Explain) -> Explain:
    EXCEPTIONS.append(function)
    return function


def ignore(case: Case, theirs: Result, ours: Result, path: str) -> None:
    """Takes an entry at the destination out of both results, with all that is below it."""
    name = re.escape(os.path.relpath(path, case.destination))
    for result in (theirs, ours):
        result.forget(re.escape(path) + "(/.*)?")
        result.drop(rf'.{{11}} {name}(/.*| [-=]> .*)?|skipping non-regular file "{name}/.*')


@exception
def order_of_removals(case: Case, theirs: Result, ours: Result) -> None:
    """Removals and messages can stand elsewhere among the lines."""
    for result in (theirs, ours):
        items = [line for line in result.lines if ITEM.match(line)]
        result.lines = items + sorted((Counter(result.lines) - Counter(items)).elements())


@exception
def words_of_messages(case: Case, theirs: Result, ours: Result) -> None:
    """Errors have Octopii's words, and some remarks of rsync are missing."""
    for result in (theirs, ours):
        result.drop("cannot delete non-empty .*|copying unsafe .*|sender file already removed.*")
        if theirs.code != 0:
            result.drop("IO error encountered -- skipping file deletion")
    if theirs.code in (3, 11):
        ours.drop("|sent .*|total size .*")


@exception
def counted_bytes(case: Case, theirs: Result, ours: Result) -> None:
    """The numbers of sent and received bytes count only content.

    The total size lacks duplicates, and the content of skipped directories.
    """
    for result in (theirs, ours):
        result.lines = [re.sub(r"^sent .*|speedup is \S+", "BYTES", line) for line in result.lines]
        if len(case.sources) > 1 or case.has("--files-from", "--existing", "--ignore-existing"):
            result.rewrite("total size is .*", "total size")


@exception
def mistyped_source(case: Case, theirs: Result, ours: Result) -> None:
    """If all sources are missing, the run creates no destination."""
    if ours.code == 23 and not theirs.items() and not ours.items() and "new" not in ours.files:
        theirs.drop("created .*")
        theirs.forget("new(/er)?")
        theirs.code = 23 if theirs.code == 11 else theirs.code


@exception
def owner_of_set_id_file(case: Case, theirs: Result, ours: Result) -> None:
    """If a file with a set-id bit gets another owner, -i says so. rsync shows `p`, or nothing."""
    for name, flags in ours.items().items():
        entry = case.tree.get(case.place(name))
        entry = case.tree[entry.content] if entry and entry.kind == "hard" else entry
        if entry and entry.mode & 0o6000 and re.match(r"\.[fDS].{4}(o|.g)", flags):
            for result in (theirs, ours):
                result.drop(rf"\.[fDS].{{9}} {re.escape(name)}")


@exception
def time_after_early_removal(case: Case, theirs: Result, ours: Result) -> None:
    """With --delete-before, -i does not report the time that a removal has changed."""
    own = ours.items()
    removed = [line[12:].rstrip("/") for line in theirs.lines if line.startswith("*deleting")]
    for name, flags in theirs.items().items():
        is_parent = any((os.path.dirname(path) or ".") + "/" == name for path in removed)
        if case.has("--delete-before") and is_parent and own.get(name, " " * 11)[4] != "t":
            theirs.set_flags(name, flags[:4] + "." + flags[5:])
            ours.set_flags(name, own.get(name, ""))


@exception
def first_of_hard_links(case: Case, theirs: Result, ours: Result) -> None:
    """If a file with several names needs its content, -H sends the first. rsync another one."""
    names = [*theirs.items(), *ours.items()] if case.has("-H") else []
    for name in {name for pair in names if " => " in pair for name in pair.split(" => ")}:
        for result in (theirs, ours):
            result.drop(rf"[<>ch.]f.{{9}} {re.escape(name)}( => .*)?")


@exception
def attribute_of_further_name(case: Case, theirs: Result, ours: Result) -> None:
    """-i reports a changed attribute once. rsync repeats it for each name of the file."""
    if case.has("-H") and case.has("-X"):
        own = ours.items()
        for name, flags in theirs.items().items():
            if flags == "hf........x" and " => " not in name and name not in own:
                theirs.drop(re.escape(f"{flags} {name}"))


@exception
def link_to_moved_file(case: Case, theirs: Result, ours: Result) -> None:
    """--remove-source-files removes a copied link. rsync leaves it once its target is gone."""
    if case.has("--remove-source-files") and case.has("-L"):
        for path in (theirs.files.keys() - ours.files.keys()) & case.tree.keys():
            if path.startswith("src/") and case.tree[path].kind == "link":
                target = os.path.join(os.path.dirname(path), case.tree[path].content)
                if os.path.normpath(target) in case.tree.keys() - theirs.files.keys():
                    del theirs.files[path]


@exception
def link_to_directory_above(case: Case, theirs: Result, ours: Result) -> None:
    """A followed link to a directory above it is left out. rsync copies that 40 times."""
    links = re.findall('cannot read "(.*)": the symlink leads to a directory above', ours.errors)
    for name in theirs.items().keys() - ours.items().keys():
        if theirs.code == ours.code == 23 and any(f"{it}/".endswith(f"/{name}") for it in links):
            ignore(case, theirs, ours, case.place(name))


@exception
def acl_of_sticky_directory(case: Case, theirs: Result, ours: Result) -> None:
    """-A copies the ACL of a sticky directory. rsync takes all rights from its group."""
    for name in theirs.files.keys() & ours.files.keys() if case.has("-A") else ():
        group = re.search(r"posix_acl_access=\S*(04000.00-1000)", ours.files[name])
        if group and re.fullmatch("d.{8}t", ours.mode(name)):
            theirs.files[name] = theirs.files[name].replace("04000000-1000", group[1], 1)


@exception
def mode_without_perms(case: Case, theirs: Result, ours: Result) -> None:
    """Without -p, a new entry has the mode of its source, and no set-id bits."""
    if case.keeps_modes():
        return
    for name in (theirs.files.keys() & ours.files.keys()) - case.tree.keys():
        is_directory, own = ours.mode(name)[0] == "d", ours.files[name][:10]
        if is_directory and case.has("-X") and theirs.files[name][6] in "sS":
            theirs.files[name] = theirs.files[name][:6] + own[6] + theirs.files[name][7:]
        elif not is_directory and case.has("--link-dest", "--fuzzy"):
            # rsync starts from the older or similar file.
            rest = theirs.files[name][10:]
            theirs.files[name], ours.files[name] = (
                re.sub(r" system.posix_acl_access=\S+", "", it)
                for it in (own + rest, ours.files[name])
            )


@exception
def acls_without_perms(case: Case, theirs: Result, ours: Result) -> None:
    """After -A, --no-perms keeps the modes. rsync sets them together with an ACL."""
    if case.has("-A") and not case.keeps_modes():
        for result in (theirs, ours):
            for name, words in result.files.items():
                if name.startswith(("dst", "new")):
                    result.files[name] = re.sub(
                        r"^(.).{9}| system.posix_acl_access=\S+", r"\1", words
                    )
            for name, flags in result.items().items():
                if flags[2] not in "+ ":
                    result.set_flags(name, f"{flags[:5]}.{flags[6:9]}.{flags[10]}")


@exception
def chown_and_acls(case: Case, theirs: Result, ours: Result) -> None:
    """--chown does not change the users in an ACL."""
    if case.has("--chown=daemon", "--chown=4001") and case.has("-A"):
        for result in (theirs, ours):
            result.files = {k: re.sub("02000400.{8}", "USER", v) for k, v in result.files.items()}
            for name, flags in result.items().items():
                if flags[9] in "a ":
                    result.set_flags(name, flags[:9] + flags[9].replace("a", ".") + flags[10])


@exception
def appended_file(case: Case, theirs: Result, ours: Result) -> None:
    """--append-verify stores a new file, as without it. rsync writes into the existing one."""
    if case.has("--append-verify"):
        for name in theirs.files.keys() & ours.files.keys() & case.tree.keys():
            if name.startswith("dst") and case.tree[name].kind in ("file", "hard"):
                content = [re.findall(r" \d+:\w{8}\b", it.files[name]) for it in (theirs, ours)]
                was_appended = (
                    content[0] and f" {len(case.tree[name].content)}:" not in content[0][0]
                )
                if content[0] == content[1] and was_appended:
                    theirs.files[name] = ours.files[name]


@exception
def update_within_window(case: Case, theirs: Result, ours: Result) -> None:
    """With --modify-window, -u skips only newer files. rsync also skips those of the same time."""
    if case.has("-u") and case.has("--modify-window"):
        for name, flags in ours.items().items():
            if flags[1] == "f" and flags[4] not in "+t" and name not in theirs.items():
                ignore(case, theirs, ours, case.place(name))


@exception
def ignored_existing_entry(case: Case, theirs: Result, ours: Result) -> None:
    """--ignore-existing leaves a file or link alone where the source has a directory."""
    sources = {path: it for path, it in case.tree.items() if path.startswith(("src", "outer"))}
    names = {os.path.basename(path) for path, it in sources.items() if it.kind == "dir"}
    for path, entry in case.tree.items() if case.has("--ignore-existing") else ():
        is_in_the_way = entry.kind != "dir" and os.path.basename(path) in names
        is_intact = f"time={entry.modified}" in ours.files.get(path, "")
        if path.startswith("dst/") and is_in_the_way and is_intact:
            ignore(case, theirs, ours, path)
            theirs.code = ours.code if "[generator]" in theirs.errors else theirs.code


@exception
def older_snapshot_stays(case: Case, theirs: Result, ours: Result) -> None:
    """With --link-dest, a file with several names is replaced if its metadata changes."""
    links = [(path, it.content) for path, it in case.tree.items() if it.kind == "hard"]
    replaced = {case.place(name) for name, flags in ours.items().items() if flags[:2] == "cf"}
    for pair in links if case.has("--link-dest") else ():
        for path in pair if replaced & set(pair) else ():
            ignore(case, theirs, ours, path)


@exception
def backup_directories(case: Case, theirs: Result, ours: Result) -> None:
    """A new --backup-dir is at most as open as the destination. Its directories have their ACLs."""
    if "before" in theirs.files and "before" in ours.files:
        allowed = zip(theirs.mode("before"), ours.mode("before"), strict=True)
        if all(own in (other, "-") for other, own in allowed):
            theirs.files["before"] = ours.files["before"][:10] + theirs.files["before"][10:]
    for name in theirs.files.keys() & ours.files.keys() if not case.has("-a") else ():
        if name.startswith("before/") and re.match("d.{5}[sS]", theirs.files[name]):
            theirs.files[name] = (
                theirs.files[name][:6] + ours.files[name][6] + theirs.files[name][7:]
            )
    for result in (theirs, ours):
        for name, words in result.files.items():
            if name.startswith("before/") and words[0] == "d" and case.has("-A", "-X"):
                result.files[name] = re.sub(r" (system|user)\.\S+", "", words)


@exception
def further_backups(case: Case, theirs: Result, ours: Result) -> None:
    """An unsafe link has a backup, and so has a file that --link-dest replaces with its equal."""
    for name in ours.files.keys() - theirs.files.keys():
        is_backup = name.startswith("before") or name.endswith(("~", ".old"))
        is_unsafe = case.has("--safe-links") and ours.mode(name)[0] in "ld"
        if case.has("-b", "--backup") and is_backup and (is_unsafe or case.has("--link-dest")):
            del ours.files[name]


@exception
def unreadable_attributes(case: Case, theirs: Result, ours: Result) -> None:
    """With -A or -X, a directory with unreadable attributes is left out."""
    if case.has("-A", "-X") and theirs.code == ours.code == 23:
        for name in re.findall(r"rsync: (.*): cannot be read", ours.errors):
            ignore(case, theirs, ours, case.place(name))


@exception
def read_only_directory(case: Case, theirs: Result, ours: Result) -> None:
    """A read-only directory of an ordinary user gets its mode back. rsync can leave it writable."""
    for name in theirs.files.keys() & ours.files.keys() & case.tree.keys() if case.user else ():
        if case.tree[name].mode == 0o555 and ours.mode(name) == "dr-xr-xr-x":
            theirs.files[name] = theirs.files[name].replace("drwxr-xr-x", "dr-xr-xr-x")


@exception
def rsync_fails_alone(case: Case, theirs: Result, ours: Result) -> None:
    """Octopii completes some valid runs that rsync does not. Their results cannot be compared."""
    causes = [
        r"(generator|receiver)\].*Permission denied",  # in a read-only directory of the user
        "rejecting excluded file-list name",  # an excluded parent in a pull with -R
        r"generator\] stat .*before/.*Invalid argument",  # --append-verify with --backup-dir
        r"sender\] opendir .*Permission denied",  # an empty directory with the mode 0444
    ]
    is_unreadable = any(it.mode == 0 for it in case.tree.values())
    if (
        theirs.code
        and not ours.code
        and not is_unreadable
        and re.search("|".join(causes), theirs.errors)
    ):
        theirs.code, theirs.lines, theirs.files = ours.code, ours.lines, ours.files


@exception
def pruned_duplicate(case: Case, theirs: Result, ours: Result) -> None:
    """-m also prunes an empty directory that several arguments name."""
    if case.has("-m") and (len(case.sources) > 1 or case.has("--files-from")):
        for path in sorted(theirs.files.keys() - ours.files.keys()):
            below = [it for name, it in theirs.files.items() if f"{name}/".startswith(f"{path}/")]
            if below and all(words[0] == "d" for words in below):
                ignore(case, theirs, ours, path)


@exception
def rules_of_another_source(case: Case, theirs: Result, ours: Result) -> None:
    """The rule file in one source does not exclude a later argument."""
    if "src/.rsync-filter" in case.tree and case.sources[0] == "src/" and not case.has("-R"):
        for source in case.sources[1:]:
            name = os.path.basename(source)
            if name and not any(it.split("/")[0] == name for it in theirs.items()):
                ignore(case, theirs, ours, case.place(name))


@exception
def unreadable_rules(case: Case, theirs: Result, ours: Result) -> None:
    """An unreadable rule file leaves its directory out. rsync copies all, and says nothing."""
    for path in re.findall('cannot read the rules in "(.*)": Permission denied', ours.errors):
        is_unreadable = any(
            path.endswith(f"/{name}") and not it.mode for name, it in case.tree.items()
        )
        if is_unreadable and ours.code == 23:
            theirs.code, theirs.lines, theirs.files = ours.code, ours.lines, ours.files
