//! `--chmod`.

/// One item of `--chmod`, such as `Dg+s` or `F644`.
#[derive(Debug, Default)]
pub(super) struct ChmodRule {
    /// `Some(true)` for directories only, `Some(false)` for all other entries.
    only_dirs: Option<bool>,
    clears: u32,
    /// The bits to set, or with `is_removal` to clear: always, and for directories and programs
    /// only (`X`).
    bits: u32,
    search_bits: u32,
    is_removal: bool,
    /// For `u=g` and the like: the position of the bits to copy, and a factor that puts them in
    /// place.
    copy: (u32, u32),
}

impl ChmodRule {
    pub(super) fn parse(item: &str, umask: u32) -> Option<Self> {
        let rest = item.strip_prefix(['D', 'F']);
        let only_dirs = rest.map(|_| item.starts_with('D'));
        let item = rest.unwrap_or(item);
        let mut chmod = Self { only_dirs, ..Self::default() };
        let Some((who, what)) = item.split_once(['+', '-', '=']) else {
            let bits = u32::from_str_radix(item, 8).ok().filter(|bits| *bits <= 0o7777)?;
            return Some(Self { clears: 0o7777, bits, ..chmod });
        };
        let class = |letter| Some([0o4100, 0o2010, 0o1, 0o6111]["ugoa".find(letter)?]);
        let named = who.chars().try_fold(0, |all, letter| Some(all | class(letter)?))?;
        let (classes, mask) = if named == 0 { (0o111, !umask) } else { (named & 0o111, !0) };
        for letter in what.chars() {
            match letter {
                'r' | 'w' | 'x' => chmod.bits |= (classes << "xwr".find(letter)?) & mask,
                'X' => chmod.search_bits = classes & mask,
                's' => chmod.bits |= if named & 0o6000 == 0 { 0o4000 } else { named & 0o6000 },
                't' => chmod.bits |= 0o1000,
                _ if what.len() == 1 => chmod.copy = (3 * "ogu".find(letter)? as u32, classes),
                _ => return None,
            }
        }
        chmod.is_removal = item.contains('-');
        if item.contains('=') {
            let has_top = chmod.bits > 0o777 || chmod.copy.1 != 0;
            chmod.clears = (classes * 7) | if has_top { named & 0o6000 } else { 0 };
        }
        Some(chmod)
    }

    /// Returns `mode` after this item. `original` is the mode before the first item.
    pub(super) fn apply(&self, mode: u32, original: u32, is_directory: bool) -> u32 {
        let search_bits = if is_directory || original & 0o111 != 0 { self.search_bits } else { 0 };
        let bits = self.bits | search_bits | ((mode >> self.copy.0 & 7) * self.copy.1);
        match self.is_removal {
            _ if self.only_dirs == Some(!is_directory) => mode,
            true => mode & !bits,
            false => mode & !self.clears | bits,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn modes_are_those_of_rsync() {
        // For a program with 4751, a file with 600 and a directory with 755.
        for (item, modes) in [
            ("u=g", [0o551, 0, 0o555]),
            ("g+s", [0o6751, 0o2600, 0o2755]),
            ("+s", [0o4751, 0o4600, 0o4755]),
            ("u=rw", [0o4651, 0o600, 0o655]),
            ("+w", [0o4751, 0o600, 0o755]),
            ("o+t", [0o5751, 0o1600, 0o1755]),
            ("a=rX", [0o4555, 0o444, 0o555]),
            ("ug=s", [0o6001, 0o6000, 0o6005]),
            ("Fgo-rx", [0o4700, 0o600, 0o755]),
            ("D00750", [0o4751, 0o600, 0o750]),
        ] {
            let chmod = ChmodRule::parse(item, 0o22).unwrap();
            let apply = |(mode, is_directory)| chmod.apply(mode, mode, is_directory);
            assert_eq!(
                [(0o4751, false), (0o600, false), (0o755, true)].map(apply),
                modes,
                "{item}"
            );
        }
        for item in ["", "D", "8", "17777", "u+r-w", "q+r", "u+q"] {
            assert!(ChmodRule::parse(item, 0o22).is_none(), "{item}");
        }
    }
}
