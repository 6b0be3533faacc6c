//! Runs the commands of the README's first task.

use std::fs;

use crate::{Home, Running, free_addresses, ssh, succeeded};

/// Returns the commands in the code of the section "Copy files", without the name of the program.
fn commands() -> Vec<&'static str> {
    let readme = include_str!("../../../../README.md");
    let section = readme.split("\n## ").find(|section| section.starts_with("Copy files")).unwrap();
    let commands = section.split(['`', '\n']).filter_map(|code| code.strip_prefix("octopii "));
    commands.map(|command| command.split(['#', '&']).next().unwrap().trim()).collect()
}

#[test]
fn commands_for_copying_files_work() {
    let home = Home::new();
    for file in ["big.iso", "photos/a.jpg", "site/index.html", "logs/today.log"] {
        let path = home.path().join(file);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, file).unwrap();
    }
    ssh::add_hosts(&home, &["web1", "web2", "web3"]);
    let (mut running, mut address) = (Vec::new(), String::new());
    for command in commands() {
        let is_server = command.starts_with("recv ") || command.starts_with("share ");
        if is_server {
            address = free_addresses(1)[0].to_string();
        }
        let command = command.replace("127.0.0.1:4700", &address).replace("10.0.0.2:4700", &address);
        // The hosts are directories of this test, so their paths must be relative.
        let command = command.replace(":/", ":");
        let mut args: Vec<&str> = command.split(' ').collect();
        if args.iter().any(|arg| arg.starts_with("web")) {
            args.extend(["-e", "sh login"]);
        }
        if is_server {
            if !args.contains(&"--bind") {
                args.extend(["--bind", &address]);
            }
            running.push(home.start(&args));
        } else if args.contains(&"--watch") {
            let mut watching = Running::spawn(&mut home.command(&args));
            while watching.line()["in_step"] != true {}
        } else if args[0] == "cluster" || command.contains(':') {
            succeeded(&home.run(&args));
        } else {
            let mut issuer = Running::spawn(home.command(&args).args(["--listen", "127.0.0.1:0"]));
            let ticket = std::iter::repeat_with(|| issuer.line()).find(|line| line["event"] == "ticket");
            let other = Home::new();
            fs::write(other.path().join("FILE"), "FILE").unwrap();
            let printed = ticket.as_ref().unwrap()["command"].as_str().unwrap();
            succeeded(&other.run(&printed.split(' ').skip(1).collect::<Vec<_>>()));
            assert_eq!(other.path().join("photos/a.jpg").exists(), args[0] == "send");
        }
    }
    for copy in ["FILE", "inbox/big.iso", "inbox/site/index.html", "today.log"] {
        assert!(home.path().join(copy).exists(), "{copy}");
    }
}
