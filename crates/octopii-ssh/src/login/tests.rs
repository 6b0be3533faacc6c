use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;

use futures_util::future::BoxFuture;

use super::*;
use crate::machine::login::Question;
use crate::machine::real::this_machine;

/// Counts its logins. The question of each one misses its turn at the terminal.
#[derive(Default)]
struct BusyTerminal {
    logins: AtomicU64,
}

struct MissedTurn;

impl LoginProgram for BusyTerminal {
    fn start(&self, _: LoginCommand<'_>) -> io::Result<LoginStreams> {
        let earlier = self.logins.fetch_add(1, Relaxed);
        assert!(earlier < 100, "the logins do not end");
        Ok(LoginStreams {
            stdin: Box::new(tokio::io::sink()),
            stdout: Box::new(tokio::io::empty()),
            process: Box::new(MissedTurn),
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

impl LoginProcess for MissedTurn {
    fn question(&self) -> Question {
        Question::None
    }

    fn end(self: Box<Self>) -> BoxFuture<'static, LoginExit> {
        let exit = LoginExit::new(ExitStatus::from_raw(255 << 8), "Connection closed".to_owned());
        Box::pin(async move { LoginExit { has_missed_turn: true, ..exit } })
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
        patience: Duration::ZERO,
        is_watch: false,
        is_stream: false,
        revisits_hosts: false,
    }
}

#[tokio::test(start_paused = true)]
async fn login_that_never_gets_the_terminal_ends_and_names_that_cause() {
    let terminal = Arc::new(BusyTerminal::default());
    let manager =
        LoginManager { program: terminal.clone(), ..LoginManager::new(&plan(), Arc::new(|_| {})) };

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
