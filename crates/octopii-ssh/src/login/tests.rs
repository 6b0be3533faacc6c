use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;
use std::sync::atomic::AtomicBool;

use futures_util::future::BoxFuture;

use super::*;
use crate::machine::login::Question;
use crate::machine::real::this_machine;

/// Counts its logins. Each one fails with these `messages`.
struct FailingProgram {
    logins: AtomicU64,
    login: FailingLogin,
}

#[derive(Clone, Copy)]
struct FailingLogin {
    messages: &'static str,
    has_missed_turn: bool,
}

impl LoginProgram for FailingProgram {
    fn start(&self, _: LoginCommand<'_>) -> io::Result<LoginStreams> {
        let earlier = self.logins.fetch_add(1, Relaxed);
        assert!(earlier < 100, "the logins do not end");
        Ok(LoginStreams {
            stdin: Box::new(tokio::io::sink()),
            stdout: Box::new(tokio::io::empty()),
            process: Box::new(self.login),
        })
    }

    fn settings<'a>(
        &'a self,
        _: &'a str,
        _: &'a EventCallback,
    ) -> BoxFuture<'a, Option<SshHostConfig>> {
        Box::pin(async { None })
    }

    fn until_stopped(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {})
    }
}

impl LoginProcess for FailingLogin {
    fn question(&self) -> Question {
        Question::None
    }

    fn end(self: Box<Self>) -> BoxFuture<'static, LoginExit> {
        let exit = LoginExit::new(ExitStatus::from_raw(255 << 8), self.messages.to_owned());
        Box::pin(async move { LoginExit { has_missed_turn: self.has_missed_turn, ..exit } })
    }
}

fn plan() -> SessionPlan {
    SessionPlan {
        machine: this_machine(),
        paths: Vec::new(),
        task: Task::Share { archive: false, copied: Default::default() },
        file: None,
        shared: Vec::new(),
        links: LinkPolicy::Checked,
        suspects: Vec::new(),
        job: Vec::new(),
        launch: LaunchMethod::Script,
        program: "ssh".into(),
        may_upload: false,
        timeout: LoginTimeout::Default,
        silence: Duration::from_secs(60),
        items: 0,
        transport: Transport::Auto,
        data_port: 0,
        retries: 0,
        patience: history::REBOOT_TIME,
        is_watch: false,
        is_stream: false,
        revisits_hosts: false,
    }
}

fn failing_manager(login: FailingLogin) -> (LoginManager, Arc<FailingProgram>) {
    let program = Arc::new(FailingProgram { logins: AtomicU64::new(0), login });
    let manager = LoginManager::new(&plan(), Arc::new(|_| {}));
    (LoginManager { program: program.clone(), ..manager }, program)
}

#[tokio::test(start_paused = true)]
async fn five_retries_outlast_a_reboot_and_repeat_a_possible_refusal_only_five_times() {
    for (messages, seconds, logins) in [
        ("ssh: connect to host web1 port 22: Connection refused", 120, 45),
        // As with `ssh -q`.
        ("", 120, 5),
        ("ann@web1: Permission denied (publickey).", 0, 5),
    ] {
        let (manager, program) = failing_manager(FailingLogin { messages, has_missed_turn: false });
        let settings = SshHostConfig::default();
        let mut history = LoginHistory::default();
        history.record_success();

        let begun = Instant::now();
        for _ in 0..5 {
            assert!(manager.outlast_outage("web1", "true", &settings, &mut history).await.is_err());
        }
        assert_eq!((begun.elapsed().as_secs(), program.logins.load(Relaxed)), (seconds, logins));
    }
}

#[tokio::test(start_paused = true)]
async fn login_that_never_gets_the_terminal_ends_and_names_that_cause() {
    let login = FailingLogin { messages: "Connection closed", has_missed_turn: true };
    let (manager, terminal) = failing_manager(login);

    let target = LoginTarget {
        login: "web1",
        settings: &SshHostConfig::default(),
        may_share: true,
        questions: QuestionRoute::Direct,
    };
    let outcome = manager.log_in(target, "true").await;
    let error = outcome.err().unwrap().failure.to_string();
    assert!(error.contains("waited too long for the terminal"), "{error}");
    assert_eq!(terminal.logins.load(Relaxed), 4);
}

/// A jump host that needs a password, and has a master. Logins through that fail with `messages`.
struct BehindMaster {
    messages: &'static str,
    has_asked: AtomicBool,
}

impl LoginProgram for BehindMaster {
    fn start(&self, command: LoginCommand<'_>) -> io::Result<LoginStreams> {
        self.has_asked.fetch_or(command.questions != QuestionRoute::Refused, Relaxed);
        let refusal = "ann@gate: Permission denied (password).";
        let messages = if command.may_share { self.messages } else { refusal };
        let login = FailingLogin { messages, has_missed_turn: false };
        FailingProgram { logins: AtomicU64::new(0), login }.start(command)
    }

    fn settings<'a>(
        &'a self,
        _: &'a str,
        _: &'a EventCallback,
    ) -> BoxFuture<'a, Option<SshHostConfig>> {
        Box::pin(async { None })
    }

    fn until_stopped(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {})
    }
}

#[tokio::test(start_paused = true)]
async fn password_is_asked_for_unless_the_master_of_a_jump_host_reports_an_outage() {
    for (messages, asks) in [
        ("Stdio forwarding request failed: Session open refused by peer", false),
        ("System is booting up. Unprivileged users are not permitted to log in yet.", false),
        // The master is dead.
        ("Connection timed out during banner exchange", true),
    ] {
        let program = Arc::new(BehindMaster { messages, has_asked: AtomicBool::new(false) });
        let manager = LoginManager::new(&plan(), Arc::new(|_| {}));
        let manager = LoginManager { program: program.clone(), ..manager };
        let target = LoginTarget {
            login: "web1",
            settings: &SshHostConfig::default(),
            may_share: true,
            questions: QuestionRoute::Direct,
        };

        assert!(manager.log_in_beside_shared(target, "true").await.is_err());
        assert_eq!(program.has_asked.load(Relaxed), asks, "{messages}");
    }
}
