//! A host with another processor gets the program for it. `dist/check aarch64` runs a real one.

use super::*;

/// The processor of the hosts, which is not that of the tests.
const OTHER: &str = if cfg!(target_arch = "aarch64") { "x86_64" } else { "aarch64" };

const OTHER_ELF_MACHINE: u16 = if cfg!(target_arch = "aarch64") { 62 } else { 183 };
const RISC_V_ELF_MACHINE: u16 = 243;

const VERSION: &str = env!("CARGO_PKG_VERSION");

/// The script measures an upload with `wc` before it runs it. This `wc` keeps the upload as
/// `received`, and puts a program in its place that can run here.
const EMULATING_WC: &str = r#"
    /usr/bin/wc -c; upload=$(readlink /proc/$$/fd/0)
    mv "$upload" received; cp "$HOME/../../stand-in" "$upload"
"#;

fn for_machine(mut program: Vec<u8>, elf_machine: u16) -> Vec<u8> {
    program[18..20].copy_from_slice(&elf_machine.to_le_bytes());
    program
}

/// Returns a small file that passes for this `version` of Octopii.
fn small_program(elf_machine: u16, version: &str) -> Vec<u8> {
    let mut program = for_machine(fs::read("/bin/true").unwrap(), elf_machine);
    program.extend(format!("\0octopii-program-version={version}\0").bytes());
    program
}

fn file_in(dir: &str) -> String {
    format!("{dir}/octopii-{OTHER}-linux.gz")
}

impl Scene {
    /// Returns hosts without Octopii. All but `same` have the other processor.
    fn with_processors(hosts: &[&str]) -> Self {
        let scene = Self::for_upload(hosts);
        let octopii = env!("CARGO_BIN_EXE_octopii");
        let stand_in = format!(r#"case $* in *--sha256*) exit;; esac; exec '{octopii}' "$@""#);
        scene.put_program("stand-in", &stand_in);

        let uname = format!(r#"[ "$1" = -m ] && echo {OTHER} || echo Linux {OTHER}"#);
        for host in hosts.iter().filter(|host| **host != "same") {
            scene.put(format!("hosts/{host}/profile"), "PATH=$HOME:$PATH");
            scene.put_program(&format!("hosts/{host}/uname"), &uname);
            scene.put_program(&format!("hosts/{host}/wc"), EMULATING_WC);
        }
        scene
    }

    fn gzip(&self, content: &[u8]) -> Vec<u8> {
        self.put("plain", content);
        let output = self.home.program("gzip", &["-1c", "plain"]).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        output.stdout
    }

    /// Unpacks a package into `prefix`, and links to its command as `linked`.
    fn install_package(&self, program: &[u8]) {
        self.put(file_in("prefix/share/octopii"), self.gzip(program));
        let install =
            r#"mkdir prefix/bin && cp "$0" prefix/bin && ln -s prefix/bin/octopii linked"#;
        let args = ["-c", install, &self.program.path];
        succeeded(&self.home.program("sh", &args).output().unwrap());
    }

    fn send_with_package(&self, programs: &str) -> Output {
        let linked = self.path("linked");
        let args = ["send", "-e", "sh login", "site", "other:"];
        let mut command = self.home.program(linked.to_str().unwrap(), &args);
        command.env("OCTOPII_PROGRAMS", programs).output().unwrap()
    }

    /// Sends to a host that only names its C library, and checks that it gets no upload.
    fn refuse(&self, programs: &str, c_library: &str) -> Output {
        let script = format!("echo octopii-ssh: absent gzip {c_library} Linux {OTHER}; cat >sent");
        self.put("asking", script);
        let mut command = self.home.command(&["send", "-e", "sh asking", "site", "other:"]);
        let output = command.env("OCTOPII_PROGRAMS", programs).output().unwrap();
        assert_eq!(self.text("sent"), "");
        output
    }
}

#[test]
fn each_host_gets_the_program_for_its_processor_once() {
    let hosts = ["other", "plain", "same"];
    let scene = Scene::with_processors(&hosts);
    scene.put("hosts/same/profile", "PATH=$HOME:$PATH");
    for host in ["plain", "same"] {
        scene.put_program(&format!("hosts/{host}/gzip"), "exit 127");
    }
    let program = small_program(OTHER_ELF_MACHINE, VERSION);
    let compressed = scene.gzip(&program);
    scene.put(file_in("programs"), &compressed);

    let mut command = scene.command(&["send", "--json", "site", "other:", "plain:", "same:"]);
    let events = objects(&command.env("OCTOPII_PROGRAMS", "programs").output().unwrap());
    let upload = |host| events.iter().find(|event| event["host"] == host).unwrap();
    assert_eq!(upload("other")["sent_bytes"], compressed.len());
    assert_eq!(upload("plain")["sent_bytes"], program.len());
    assert_eq!(upload("same")["bytes"], scene.program.size());
    for host in ["other", "plain"] {
        assert!(fs::read(scene.path(format!("hosts/{host}/received"))).unwrap() == program);
    }

    // A cached program needs neither an upload nor its file.
    fs::remove_dir_all(scene.path("programs")).unwrap();
    command.arg("--no-upload").args(["--as", "again"]);
    succeeded(&command.output().unwrap());
    for host in hosts {
        assert_eq!(scene.text(format!("hosts/{host}/again/index.html")), "index");
    }
}

#[test]
fn a_package_finds_its_program_unless_the_variable_names_another_directory() {
    let scene = Scene::with_processors(&["other"]);
    let program = small_program(OTHER_ELF_MACHINE, VERSION);
    scene.install_package(&program);

    failed(&scene.send_with_package("site"), 1, &format!("{} cannot be read", file_in("site")));
    succeeded(&scene.send_with_package(""));
    assert!(fs::read(scene.path("hosts/other/received")).unwrap() == program);
}

#[test]
fn a_package_is_found_although_its_bin_is_a_symlink() {
    let scene = Scene::with_processors(&["other"]);
    let program = small_program(OTHER_ELF_MACHINE, VERSION);
    scene.install_package(&program);
    fs::create_dir(scene.path("dotfiles")).unwrap();
    fs::rename(scene.path("prefix/bin"), scene.path("dotfiles/bin")).unwrap();
    symlink("../dotfiles/bin", scene.path("prefix/bin")).unwrap();
    fs::remove_file(scene.path("linked")).unwrap();
    let script = r#"PATH=$PWD/prefix/bin:$PATH; export PATH; exec bash -c 'exec -a octopii prefix/bin/octopii "$@"' - "$@""#;
    scene.put_program("linked", script);

    succeeded(&scene.send_with_package(""));
    assert!(fs::read(scene.path("hosts/other/received")).unwrap() == program);
}

#[test]
#[ignore = "needs root: just system-tests"]
fn a_program_that_another_user_has_put_beside_the_command_is_not_uploaded() {
    let scene = Scene::with_processors(&["other"]);
    scene.install_package(&small_program(OTHER_ELF_MACHINE, VERSION));

    for path in ["prefix/share", "prefix/share/octopii", &file_in("prefix/share/octopii")] {
        std::os::unix::fs::chown(scene.path(path), Some(4701), None).unwrap();
        failed(&scene.send_with_package(""), 1, &format!("{path} belongs to another user"));
        std::os::unix::fs::chown(scene.path(path), Some(0), None).unwrap();
    }
    assert!(!scene.path("hosts/other/received").exists());
}

#[test]
fn a_build_without_programs_says_how_to_get_one() {
    let scene = Scene::new(&[]);
    let output = scene.refuse("", "2.36");
    failed(&output, 1, &format!("does not run on Linux {OTHER}: install an Octopii package"));
    failed(&output, 1, "set OCTOPII_PROGRAMS");
    failed(&scene.refuse("", "musl"), 1, "Octopii has no packages for musl");
}

#[test]
fn a_wrong_file_or_directory_fails_before_the_upload() {
    let scene = Scene::new(&[]);
    failed(
        &scene.refuse("missing", "2.36"),
        1,
        "is set to missing, which cannot be opened (No such",
    );
    failed(&scene.refuse("login", "2.36"), 1, "is set to login, which cannot be opened (Not a dir");
    fs::create_dir_all(scene.path(file_in("nested"))).unwrap();
    failed(&scene.refuse("nested", "2.36"), 1, "is not a regular file");

    let program = small_program(OTHER_ELF_MACHINE, VERSION);
    let compressed = scene.gzip(&program);
    let without_version = for_machine(fs::read("/bin/true").unwrap(), OTHER_ELF_MACHINE);
    for (content, flaw) in [
        (Vec::new(), "is truncated"),
        (compressed[..compressed.len() - 1].to_vec(), "is truncated"),
        (program.clone(), "is truncated, damaged or not compressed with gzip"),
        (scene.gzip(&program[..program.len() / 2]), "does not contain a complete program"),
        (
            scene.gzip(&small_program(RISC_V_ELF_MACHINE, VERSION)),
            "contains a program for a processor other",
        ),
        (scene.gzip(&small_program(OTHER_ELF_MACHINE, "9.9.9")), "contains Octopii 9.9.9: replace"),
        (scene.gzip(&without_version), "contains an older Octopii"),
    ] {
        scene.put(file_in("programs"), content);
        failed(&scene.refuse("programs", "2.36"), 1, &format!("{} {flaw}", file_in("programs")));
    }
}

/// The program is this one, so the test also shows that a real program tells its version.
#[test]
fn the_c_library_must_suit_the_program_that_is_uploaded() {
    let scene = Scene::new(&[]);
    let own = fs::read(&STRIPPED.path).unwrap();
    let mut program = for_machine(own, OTHER_ELF_MACHINE);
    let need = program.windows(11).position(|text| text == b"GLIBC_2.17\0").unwrap();
    program[need..][..10].copy_from_slice(b"GLIBC_2.99");
    scene.put(file_in("programs"), scene.gzip(&program));

    let expected = format!("is glibc 2.98, but {} needs glibc 2.99", file_in("programs"));
    failed(&scene.refuse("programs", "2.98"), 1, &expected);
}
