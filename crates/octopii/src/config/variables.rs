//! Finds the environment variables that have our prefix, and no meaning.

const PREFIX: &str = "OCTOPII_";

/// The variables that are no settings, and names that scripts often use. Without the prefix.
const OTHERS: &str = "ASKPASS_SOCKET BIN BINARY CONFIRM DATA_PORT IDENTITY JOIN LOCK_TOKEN LOG \
    LOGIN_HOME NODE NODES NODE_IP PREFERS_ASKPASS PROGRAMS RELEASE_PATH RELEASE_VERSION SSH \
    STATE_DIR TICKET TRANSPORT USERS_ASKPASS VERSION VFS";

/// A variable that is probably meant as another.
#[derive(Debug, PartialEq, Eq)]
pub struct Misspelling {
    /// The name in the environment.
    pub typed: String,
    /// The known name.
    pub meant: String,
}

/// Returns a variable of this process that almost has one of the `known` names, unless that one is
/// set too.
pub fn find_misspelt_variable(known: &[String]) -> Option<Misspelling> {
    find_among(&variable_names(), known)
}

/// Returns the variables of this process that have the prefix, and are not `known`.
pub(super) fn unknown_variables(known: &[String]) -> Vec<String> {
    variable_names().into_iter().filter(|name| unknown_part(name, known).is_some()).collect()
}

fn variable_names() -> Vec<String> {
    std::env::vars_os().filter_map(|(name, _)| name.into_string().ok()).collect()
}

/// Returns an unknown `name` in capitals, without the prefix.
fn unknown_part(name: &str, known: &[String]) -> Option<String> {
    let rest = name.to_ascii_uppercase().strip_prefix(PREFIX)?.to_owned();
    // Kubernetes describes the services of a namespace with such names.
    let is_of_service = name.contains("_PORT") || name.contains("_SERVICE_");
    let is_other = OTHERS.split(' ').any(|other| other == rest) || is_of_service;
    (!is_other && !known.iter().any(|it| it == name)).then_some(rest)
}

fn find_among(set: &[String], known: &[String]) -> Option<Misspelling> {
    set.iter().find_map(|typed| {
        let letters = unknown_part(typed, known)?.replace('_', "");
        let is_near = |name: &&String| {
            strsim::osa_distance(&letters, &name[PREFIX.len()..].replace('_', "")) <= 1
        };
        let meant = known.iter().find(is_near).filter(|meant| !set.contains(meant))?;
        Some(Misspelling { typed: typed.clone(), meant: meant.clone() })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_near_miss_is_a_misspelling() {
        let known = ["OCTOPII_BIND", "OCTOPII_DATA_DIR", "OCTOPII_NODE_ID"].map(str::to_owned);
        let meant = |name: &str| find_among(&[name.to_owned()], &known).map(|found| found.meant);
        for name in ["OCTOPII_DATADIR", "OCTOPII_DATA_DRI", "octopii_data_dir"] {
            assert_eq!(meant(name).as_deref(), Some("OCTOPII_DATA_DIR"), "{name}");
        }
        for name in ["OCTOPII_BIND", "OCTOPII_BIN", "OCTOPII_NODES", "OCTOPII_NODE_DIR", "PATH"] {
            assert_eq!(meant(name), None, "{name}");
        }
    }
}
