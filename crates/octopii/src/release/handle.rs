//! The handle to the releases of a cluster, and the operations that need no content.

use std::fmt;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use octopii_raft::internal::releases::{Change, Record, Report, check_name};
use octopii_rpc::Advice;
use octopii_rpc::{Code, Status};
use octopii_transfer::{TransferOptions, TreeProgress};
use octopii_transport::NodeId;
use octopii_vfs::{RealVfs, Vfs};

use super::status::Release;
use crate::release::exchange::call::{OnProgress, is_transient};
use crate::release::exchange::transfers::Transfers;
use crate::release::protocol::{Read, View};
use crate::{Client, OctopiiNode, Settings};

/// Number of attempts to order a version while rivals do the same.
const ORDER_ATTEMPTS: usize = 10;

/// Interval of the renewals of a pin or a follower. Their leases last 30 s.
pub(super) const RENEWAL: Duration = Duration::from_secs(8);

/// Interval in which [`Releases::wait`] reads the followers, and the number of those that its error names.
const POLL: Duration = Duration::from_millis(100);
const MAX_NAMED: usize = 100;

/// Handle to the releases of a cluster, from [`OctopiiNode::releases`] or [`Client::releases`]. Cloning is cheap.
///
/// Members and operators can change every release. A client needs the [right to publish](crate::identity::Rights::with_publish).
///
/// | [`Status::code`] | meaning |
/// |---|---|
/// | `NotFound` | The release or the version does not exist. |
/// | `Aborted` | The current version is not the expected one. |
/// | `InvalidArgument`, `FailedPrecondition` | The message says what is wrong with the name, the source or the directory. |
/// | `ResourceExhausted` | A disk is full. |
/// | `Unavailable` | Nothing has changed. Try again. |
/// | [unknown outcome](Code::is_outcome_unknown) | The change may have been made. Repeat it, except for [`undo`](Self::undo). |
///
/// # Cancel safety
///
/// Every future can be dropped. A change is then made completely, or not at all. A later transfer of the same content
/// continues an interrupted one.
#[derive(Clone)]
pub struct Releases {
    pub(super) client: Client,
    pub(super) transfers: Transfers,
    pub(super) on_progress: Option<OnProgress>,
    /// Keeps the node running.
    node: Option<OctopiiNode>,
}

/// What to do with a version.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Order {
    pub(super) is_staged: bool,
    pub(super) keep: Option<u16>,
    pub(super) if_current: Option<u64>,
}

impl fmt::Debug for Releases {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Releases").field("nodes", &self.client.nodes()).finish_non_exhaustive()
    }
}

impl OctopiiNode {
    /// Returns a handle to the releases of this member's cluster. Its state machine must be the key-value store.
    pub fn releases(&self) -> Releases {
        let parts = &self.parts;
        let mut own = self.local_addr();
        if own.ip().is_unspecified() {
            own = SocketAddr::new(
                if own.is_ipv4() { Ipv4Addr::LOCALHOST.into() } else { Ipv6Addr::LOCALHOST.into() },
                own.port(),
            );
        }
        // The node is its own client, so both have one way to move a version.
        let timeout = parts.config.raft.request_timeout.saturating_mul(2);
        let mut client =
            Client::on_endpoint(parts.endpoint.clone(), vec![own.into()], timeout, &Settings::default());
        client.is_own_node = true;
        Releases { client, transfers: parts.transfers.clone(), on_progress: None, node: Some(self.clone()) }
    }
}

impl Client {
    /// Returns a handle to the releases of the cluster.
    pub fn releases(&self) -> Releases {
        self.releases_on(RealVfs::shared(), TransferOptions::default())
    }

    /// Like [`releases`](Self::releases). Only the arguments of the first call count.
    #[doc(hidden)]
    pub fn releases_on(&self, vfs: Arc<dyn Vfs>, options: TransferOptions) -> Releases {
        Releases {
            client: self.clone(),
            transfers: self.transfers(vfs, options),
            on_progress: None,
            node: None,
        }
    }
}

impl Releases {
    /// Returns a handle that reports the progress of its transfers. `settled_bytes` includes the verified parts of large files.
    /// The callback must return quickly.
    #[must_use]
    pub fn on_progress(self, callback: impl Fn(TreeProgress) + Send + Sync + 'static) -> Self {
        Self { on_progress: Some(Arc::new(callback)), ..self }
    }

    /// Returns the releases that the caller can read, without their followers.
    pub async fn list(&self) -> Result<Vec<Release>, Status> {
        let view = self.client.read_releases(&Read::default()).await?;
        Ok(view.records.into_iter().map(|record| Release::new(record, Vec::new())).collect())
    }

    /// Returns a release with its followers, linearizably. It can have followers before its first version.
    pub async fn status(&self, name: &str) -> Result<Release, Status> {
        match self.read(name, None, true).await? {
            (record, view) if record.versions.is_empty() && view.followers.is_empty() => {
                Err(no_release(name))
            }
            (record, view) => Ok(Release::new(record, view.followers)),
        }
    }

    /// Makes an existing version the current one, with one write. With `if_current`, fails unless that version is the current
    /// one, or none is for 0.
    ///
    /// Followers that have given the version up try again.
    pub async fn switch_to(&self, name: &str, version: u64, if_current: Option<u64>) -> Result<(), Status> {
        let record = self.record(name).await?;
        find(&record, Some(version))?;
        self.order(record, version, Order { if_current, ..Order::default() }).await
    }

    /// Makes the previous version the current one, and returns it. A second call leads back.
    pub async fn undo(&self, name: &str) -> Result<u64, Status> {
        let record = self.record(name).await?;
        find(&record, None)?;
        let none =
            || Status::new(Code::NotFound, format!("{name} has no previous version: name one with `use`"));
        let previous = record.previous.ok_or_else(none)?;
        let if_current = record.head;
        self.order(record, previous, Order { if_current, ..Order::default() }).await.map(|()| previous)
    }

    /// Removes a version. It must not be the current one.
    pub async fn remove_version(&self, name: &str, version: u64) -> Result<(), Status> {
        find(&self.record(name).await?, Some(version))?;
        self.client.change_release(name, Change::Remove(Some(version))).await.map(drop)
    }

    /// Removes a release with all its versions. Its followers keep their current version.
    pub async fn remove(&self, name: &str) -> Result<(), Status> {
        if self.record(name).await?.versions.is_empty() {
            return Err(no_release(name));
        }
        self.client.change_release(name, Change::Remove(None)).await.map(drop)
    }

    /// Lets the member `node` leave or be replaced, even if that loses versions. Returns those that have no other holder.
    #[doc(hidden)]
    pub async fn give_up(&self, node: NodeId) -> Result<Vec<(String, u64)>, Status> {
        let all = self.list().await?;
        let mut lost = Vec::new();
        for Release { name, versions, .. } in &all {
            lost.extend(
                versions.iter().filter(|it| it.holders == [node]).map(|it| (name.clone(), it.version)),
            );
        }
        if !all.is_empty() {
            self.client.change_release("", Change::Waive(node)).await?;
        }
        Ok(lost)
    }

    /// Waits until every follower has switched to the current `version` and has run its hook, or has checked the staged one.
    /// Returns their number, which is at least one.
    ///
    /// Fails with `FailedPrecondition` after `limit`, or when all others have given the version up. The message names them.
    pub async fn wait(&self, name: &str, version: u64, limit: Duration) -> Result<usize, Status> {
        let executor = self.client.executor();
        let end = self.client.executor().deadline(limit);
        loop {
            let is_late = executor.now() >= end;
            match self.read(name, None, true).await {
                Ok((record, View { followers, .. })) => match judge(&record, version, &followers) {
                    Ok(()) => return Ok(followers.len()),
                    Err((error, is_final)) if is_final || is_late => return Err(error),
                    Err(_) => {}
                },
                Err(error) if is_late || !is_transient(&error) => {
                    let message = format!("the state of the followers is unknown: {}", error.message);
                    return Err(Status::new(
                        if is_transient(&error) { Code::Unknown } else { error.code },
                        message,
                    ));
                }
                Err(_) => {}
            }
            if let Some(error) = executor.timeout(POLL, self.ended()).await {
                return Err(error);
            }
        }
    }

    /// Waits until no request of this handle can succeed any more, and returns the reason.
    pub(super) async fn ended(&self) -> Status {
        let Some(node) = &self.node else {
            self.client.closed().await;
            return Status::new(Code::Unavailable, "the client is closed")
                .with_advice(Advice::Never)
                .nested();
        };
        let cause = match node.consensus() {
            Ok(consensus) => consensus.ended().await,
            Err(error) => error,
        };
        Status::new(Code::FailedPrecondition, cause.to_string())
    }

    /// Returns the record, which has no versions if it is missing, and the rest of the view.
    pub(super) async fn read(
        &self,
        name: &str,
        known: Option<u64>,
        has_followers: bool,
    ) -> Result<(Record, View), Status> {
        check_name(name).map_err(|why| Status::new(Code::InvalidArgument, why))?;
        let mut view =
            self.client.read_releases(&Read { name: Some(name.to_owned()), known, has_followers }).await?;
        Ok((
            view.records.pop().unwrap_or_else(|| Record { name: name.to_owned(), ..Record::default() }),
            view,
        ))
    }

    pub(super) async fn record(&self, name: &str) -> Result<Record, Status> {
        Ok(self.read(name, None, false).await?.0)
    }

    /// Commits a version if necessary, and makes it the current or the staged one.
    pub(super) async fn order(&self, mut record: Record, version: u64, order: Order) -> Result<(), Status> {
        let Order { is_staged, keep, if_current } = order;
        let is_committed = |record: &Record| record.versions.get(&version).is_some_and(|it| it.is_committed);
        let is_new = !is_committed(&record);
        let mut unknown = None;
        let mut attempts = 1..ORDER_ATTEMPTS;
        loop {
            // The repetition of a command that has succeeded must succeed too.
            if record.head != Some(version) {
                check_current(&record, if_current)?;
            }
            let change = Change::Use { version, ordered: record.ordered, is_staged, keep };
            let error = match self.client.change_release(&record.name, change).await {
                Ok(_) => return Ok(()),
                Err(error) if error.code.is_outcome_unknown() => unknown.insert(error).clone(),
                Err(error) if error.code == Code::FailedPrecondition => error,
                Err(error) => return Err(unknown.unwrap_or(error)),
            };
            let Ok(now) = self.record(&record.name).await else { return Err(unknown.unwrap_or(error)) };
            let has_moved = now.ordered != record.ordered;
            let is_reached = now.head == Some(version) || (is_staged && now.staged == Some(version));
            if has_moved && (is_reached || (is_new && is_committed(&now))) {
                return Ok(());
            }
            // After an unknown outcome, another order can have replaced this one. A repetition would undo it.
            let is_repeatable =
                if has_moved { is_new || unknown.is_none() } else { error.code.is_outcome_unknown() };
            if !is_repeatable || attempts.next().is_none() {
                return Err(unknown.unwrap_or(error));
            }
            record = now;
        }
    }

    /// Renews the `lease` of a new version or of a pin during `work`.
    pub(super) async fn pinned<T>(
        &self,
        name: &str,
        lease: u64,
        work: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Status> {
        let renewing = async {
            loop {
                self.client.executor().sleep(RENEWAL).await;
                match self.client.change_release(name, Change::Renew(lease)).await {
                    Err(error) if !is_transient(&error) => return Err(error),
                    _ => {}
                }
            }
        };
        let ended = tokio::select! {
            biased;
            ended = work => ended,
            ended = renewing => ended,
        };
        // After an unknown outcome, the end of the lease must not overtake the commit.
        if !ended.as_ref().is_err_and(is_transient)
            && let Err(error) = self.client.change_release(name, Change::End(lease)).await
        {
            tracing::debug!("the pin ends with its lease: {error}");
        }
        ended
    }
}

fn no_release(name: &str) -> Status {
    Status::new(Code::NotFound, format!("there is no release {name}: `octopii release list` shows the names"))
}

/// Returns a committed version, by default the current one.
pub(super) fn find(
    record: &Record,
    version: Option<u64>,
) -> Result<(u64, &octopii_raft::internal::releases::Version), Status> {
    let name = &record.name;
    let number = version.or(record.head);
    let found =
        number.and_then(|number| Some((number, record.versions.get(&number).filter(|it| it.is_committed)?)));
    found.ok_or_else(|| {
        let which = number.map_or("current version".to_owned(), |number| format!("version {number}"));
        let message = format!("{name} has no {which}: `octopii release status {name}` shows its versions");
        if record.versions.is_empty() { no_release(name) } else { Status::new(Code::NotFound, message) }
    })
}

pub(super) fn check_current(Record { name, head, .. }: &Record, expected: Option<u64>) -> Result<(), Status> {
    match (head.unwrap_or(0), expected) {
        (found, Some(expected)) if found != expected => {
            let found = head.map_or("none".to_owned(), |head| head.to_string());
            let message =
                format!("the current version of {name} is {found}, not {expected}, so nothing was changed");
            Err(Status::new(Code::Aborted, message))
        }
        _ => Ok(()),
    }
}

/// Fails unless all followers have reached a version. The error also says whether waiting is useless.
fn judge(record: &Record, version: u64, followers: &[Report]) -> Result<(), (Status, bool)> {
    let name = &record.name;
    let is_head = record.head == Some(version);
    if !is_head && record.staged != Some(version) {
        let message = format!("version {version} of {name} is neither current nor staged any more");
        return Err((Status::new(Code::Aborted, message), true));
    }
    let has_reached = |it: &&Report| match is_head {
        // An earlier report can come from a restored backup, or precede a switch to another version.
        _ if it.ordered < record.ordered => false,
        true => it.current == Some(version) && it.is_announced,
        false => it.staged == Some(version),
    };
    let mut others: Vec<_> = followers.iter().filter(|it| !has_reached(it)).collect();
    others.sort_by_key(|it| &it.label);
    let is_final = others.iter().all(|it| it.ordered >= record.ordered && it.refused.contains(&version));
    let describe = |Report { label, current, error, ordered, .. }: &Report| match (error, current) {
        (Some(error), _) => format!("{label} ({error})"),
        (None, _) if *ordered < record.ordered && *current == Some(version) => {
            format!("{label} (has not answered)")
        }
        (None, Some(current)) if *current == version => format!("{label} (runs its command)"),
        (None, Some(current)) => format!("{label} (at version {current})"),
        (None, None) => format!("{label} (has no version)"),
    };
    let named: Vec<_> = others.iter().take(MAX_NAMED).map(|it| describe(it)).collect();
    let (state, verb) = if is_head { ("current", "switched to") } else { ("staged", "checked") };
    let problem = match (others.len(), followers.len()) {
        (0, 0) => "no follower runs: start `octopii release follow`".to_owned(),
        (0, _) => return Ok(()),
        (some, all) => format!("{some} of {all} followers have not {verb} it: {}", named.join(", ")),
    };
    let message = format!("version {version} of {name} is {state}, but {problem}");
    Err((Status::new(Code::FailedPrecondition, message), is_final && !others.is_empty()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn report_from_before_the_order_proves_no_switch() {
        let record = Record { head: Some(9), ordered: 50, ..Record::default() };
        let report = |ordered| Report { current: Some(9), is_announced: true, ordered, ..Report::default() };
        let (error, is_final) = judge(&record, 9, &[report(12)]).unwrap_err();
        assert!(error.message.contains("has not answered") && !is_final, "{error}");
        judge(&record, 9, &[report(50)]).unwrap();
    }
}
