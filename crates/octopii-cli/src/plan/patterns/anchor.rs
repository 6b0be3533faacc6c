//! Patterns that begin in another directory than the one to send.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use octopii::transfer::Exclude;
use octopii_copy::internal::{DirectoryEntries, MAX_READ};

/// Returns the patterns for the content of `dir` that mean the same as a line of the `.gitignore`
/// in `base`. Both paths have no symbolic links.
pub(super) fn rebase(pattern: &str, base: &Path, dir: &Path) -> Vec<String> {
    let is_anchored = pattern.trim_end_matches('/').contains('/');
    let from_base = if is_anchored {
        pattern.trim_start_matches('/').to_owned()
    } else {
        format!("**/{pattern}")
    };
    // The file of an outer repository, such as one in the home directory, was named for the inner
    // one.
    let has_repository =
        || dir.ancestors().take_while(|dir| *dir != base).any(|dir| dir.join(".git").exists());
    match (dir.strip_prefix(base), base.strip_prefix(dir)) {
        (Ok(path), Err(_)) if is_anchored && !has_repository() => {
            below(&from_base, path).into_iter().map(|rest| format!("/{rest}")).collect()
        }
        (Err(_), Ok(path)) => {
            let escape = |c| "\\*?[".contains(c).then_some('\\').into_iter().chain([c]);
            vec![format!(
                "/{}/{from_base}",
                path.to_string_lossy().chars().flat_map(escape).collect::<String>()
            )]
        }
        _ => vec![pattern.to_owned()],
    }
}

/// Returns an entry that the pattern `/{pattern}` matches, and `except` does not.
pub(super) async fn find(
    list: &impl AsyncFn(&Path) -> DirectoryEntries,
    pattern: &str,
    except: Option<&str>,
) -> Option<PathBuf> {
    let mut exclude = Exclude::default();
    let mut todo = vec![PathBuf::new()];
    let mut read = 0..MAX_READ;
    exclude.add(&format!("/{pattern}"));
    except.inspect(|except| exclude.add(&format!("!/{except}")));
    while let Some(at) = todo.pop() {
        for (name, is_dir) in list(&at).await {
            read.next()?;
            let path = at.join(name);
            if exclude.matches(&path, is_dir) {
                return Some(path);
            }
            todo.extend(Some(path).filter(|path| is_dir && !below(pattern, path).is_empty()));
        }
    }
    None
}

/// Returns what remains of a pattern for the content of the directory `path`. Both begin in the
/// same directory.
fn below<'a>(pattern: &'a str, path: &Path) -> BTreeSet<&'a str> {
    let step = |mut rest: &'a str, name: &Path| {
        let mut rests = Vec::new();
        // `**` takes the name, or stands for no name.
        while rest == "**" || rest.starts_with("**/") {
            rests.push(rest);
            rest = rest.get(3..).unwrap_or_default();
        }
        let matches = |(head, tail): &(&str, &str)| {
            let mut exclude = Exclude::default();
            exclude.add(&format!("/{head}"));
            !tail.is_empty() && exclude.matches(name, true)
        };
        rests.into_iter().chain(rest.split_once('/').filter(matches).map(|(_, tail)| tail))
    };
    path.iter().fold([pattern].into(), |rests, name| {
        rests.into_iter().flat_map(|rest| step(rest, Path::new(name))).collect()
    })
}
