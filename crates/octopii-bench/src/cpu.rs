//! Processor time, read from `/proc`.

use std::collections::BTreeMap;

use octopii_bench::Outcome;

/// Unit of the times in `/proc/self/stat`, on every Linux system.
const TICKS_PER_SECOND: f64 = 100.0;

/// Returns the processor time of this process in seconds: user and kernel mode, all threads,
/// including finished ones.
pub(crate) fn seconds() -> Outcome<f64> {
    seconds_of("self")
}

/// Like [`seconds`], for the process with this id.
pub(crate) fn seconds_of(process: &str) -> Outcome<f64> {
    let stat = std::fs::read_to_string(format!("/proc/{process}/stat"))?;
    // The second field is the program's name in parentheses, which may contain spaces. User and
    // system time are the fields 14 and 15.
    let (_, fields) = stat.rsplit_once(')').ok_or("/proc/self/stat has no program name")?;
    let fields: Vec<&str> = fields.split_whitespace().collect();
    let ticks = |at: usize| -> Outcome<f64> {
        Ok(fields.get(at).ok_or("/proc/self/stat is too short")?.parse::<u64>()? as f64)
    };
    Ok((ticks(11)? + ticks(12)?) / TICKS_PER_SECOND)
}

/// Returns the processor time of all processes and of the kernel, in seconds.
pub(crate) fn machine_seconds() -> Outcome<f64> {
    let stat = std::fs::read_to_string("/proc/stat")?;
    let ticks: Vec<f64> =
        stat.split_whitespace().skip(1).take(7).map(str::parse).collect::<Result<_, _>>()?;
    let [user, nice, system, _idle, _waiting, interrupts, soft_interrupts] = ticks[..] else {
        return Err("/proc/stat is too short".into());
    };
    Ok((user + nice + system + interrupts + soft_interrupts) / TICKS_PER_SECOND)
}

/// Returns the processor time of each living thread of a process, by the id of the thread.
pub(crate) fn seconds_by_thread(process: &str) -> BTreeMap<String, f64> {
    // A thread or the process can end at any time.
    let threads =
        std::fs::read_dir(format!("/proc/{process}/task")).into_iter().flatten().flatten();
    let ids = threads.map(|thread| thread.file_name().to_string_lossy().into_owned());
    ids.filter_map(|id| Some((id.clone(), seconds_of(&format!("{process}/task/{id}")).ok()?)))
        .collect()
}
