// Polls status.json and shows it. Text from the node enters the page only as text nodes.

const POLL_MS = 400;
const REQUEST_TIMEOUT_MS = 5000;
/** Longest time that a plot covers, and the time over which each of its points is averaged. */
const PLOT_MS = 60_000;
const WINDOW_MS = 2000;
/** Time over which the rate of a transfer is averaged. Small files count in batches. */
const TRANSFER_WINDOW_MS = 6000;
/** Age at which data no longer counts as current. A dead member delays an answer by a second. */
const STALE_MS = 2500;
const SHOWN_EVENTS = 20;

const rate = (counter) => (now, before) => Math.max(0, counter(now) - counter(before)) * 1000 / (now.at - before.at);
const perSecond = (value) => `${scaled(value, 1000, ["", " k", " M"])}/s`;
const latencies = (histogram) => ({
  median: (now, before) => quantile(0.5, histogram(now), histogram(before)),
  p99: (now, before) => quantile(0.99, histogram(now), histogram(before)),
});

const PLOTS = [
  {
    title: "Store", needsCluster: true, format: perSecond,
    lines: { "writes": rate((s) => s.cluster.revision), "reads here": rate((s) => s.cluster.reads) },
  },
  { title: "Calls", format: perSecond, lines: { RPC: rate((s) => s.calls), HTTP: rate((s) => s.http_responses) } },
  {
    title: "All traffic", format: (value) => `${bytes(value)}/s`,
    lines: { in: rate((s) => s.network_bytes[1]), out: rate((s) => s.network_bytes[0]) },
  },
  {
    title: "Transfer rate", format: (value) => `${bytes(value)}/s`,
    lines: { in: rate((s) => s.received_bytes), out: rate((s) => s.sent_bytes) },
  },
  { title: "Write latency", needsCluster: true, format: seconds, lines: latencies((s) => s.cluster.write_latency) },
  { title: "Call latency", format: seconds, lines: latencies((s) => s.call_latency) },
  { title: "Sync latency", needsCluster: true, format: seconds, lines: latencies((s) => s.cluster.sync_latency) },
];

const $ = (id) => document.getElementById(id);
/** The answers of the last minute, the oldest first. */
let samples = [];
/** Aborting it ends the polling. */
let polling = new AbortController();
/** Why the latest request has brought no data. */
let failure = "";
let token = storage((items) => items.getItem("token"));

$("sign-in").addEventListener("submit", (event) => {
  event.preventDefault();
  token = $("token").value.trim();
  $("token").value = "";
  poll();
});
$("sign-out").addEventListener("click", () => signOut(""));
$("pause").addEventListener("click", () => {
  if (polling.signal.aborted) return poll();
  polling.abort();
  $("pause").textContent = "Resume";
  showState();
});
setInterval(showState, POLL_MS);
document.addEventListener("visibilitychange", showState);
if (token) poll(); else signOut("");

/** A browser can forbid storage. The token then lasts until a reload. */
function storage(use) {
  try {
    return use(sessionStorage);
  } catch {
    return null;
  }
}

function signOut(reason) {
  polling.abort();
  storage((items) => items.removeItem("token"));
  [token, samples, failure] = [null, [], ""];
  for (const id of ["node", "warnings", "facts", "members", "transfers", "releases", "plots", "events"]) $(id).replaceChildren();
  document.title = "Octopii";
  showState();
  showSignIn(true);
  $("refusal").textContent = reason;
  $("token").focus();
}

function showSignIn(isShown) {
  $("sign-in").hidden = !isShown;
  $("status").hidden = $("actions").hidden = isShown;
}

async function poll() {
  polling.abort();
  const { signal } = (polling = new AbortController());
  $("pause").textContent = "Pause";
  while (!signal.aborted) {
    const next = new Promise((resolve) => setTimeout(resolve, POLL_MS));
    const answer = document.hidden ? {} : await request();
    if (signal.aborted) return;
    if (answer.refusal) return signOut(answer.refusal);
    if (answer.status) show(answer.status);
    if (answer.failure) failure = answer.failure;
    // Without a quorum, a node cannot judge a new token. The user must be able to try another one.
    if (failure && samples.length === 0) showSignIn(true);
    showState();
    await next;
  }
}

async function request() {
  try {
    const headers = { Authorization: `Bearer ${token}` };
    const response = await fetch("status.json", { headers, signal: AbortSignal.timeout(REQUEST_TIMEOUT_MS) });
    const body = await response.json();
    if (response.ok) return { status: body };
    return [401, 403].includes(response.status) ? { refusal: body.message } : { failure: body.message };
  } catch {
    return { failure: "This node does not answer" };
  }
}

function show(status) {
  const at = performance.now();
  // A restart resets the counters.
  samples = samples.filter((old) => old.started === status.started && old.at > at - PLOT_MS - WINDOW_MS);
  samples.push(Object.assign(status, { at, date: Date.now() }));
  const { cluster } = status;
  failure = "";
  storage((items) => items.setItem("token", token));
  $("refusal").textContent = "";
  showSignIn(false);
  $("cluster").hidden = !cluster;
  document.title = `Octopii node ${status.node}`;
  fill("node", [new Text(`node ${status.node}`)]);
  fill("warnings", cluster?.warnings.map((warning) => element("li", {}, warning)) ?? []);
  fill("facts", facts(status));
  fill("members", cluster?.members.map((member) => memberRow(member, status)) ?? []);
  fill("transfers", transfers(status));
  $("published").hidden = status.releases.length === 0;
  fill("releases", status.releases.map((release) => releaseItem(release, cluster.has_quorum)));
  fill("plots", PLOTS.filter((plot) => cluster || !plot.needsCluster).map(figure));
  const events = status.events.slice(-SHOWN_EVENTS).reverse().map(eventItem);
  fill("events", events.length ? events : [element("li", { class: "muted" }, "None since the start")]);
}

/** Says whether the data is current, and otherwise how old it is. */
function showState() {
  const latest = samples.at(-1);
  // Unlike the clock of the plots, the date goes on while a laptop sleeps.
  const age = latest ? Date.now() - latest.date : 0;
  const isPaused = token && polling.signal.aborted;
  const isStale = Boolean(latest && (failure || isPaused || age > STALE_MS));
  if (isPaused) setState("Paused", "");
  else if (failure) setState(failure, "bad");
  else if (isStale) setState("Waiting for this node", "bad");
  else setState(...(latest ? state(latest) : ["", ""]));
  $("status").classList.toggle("stale", isStale);
  fill("age", isStale ? [new Text(`Data from ${uptime(age / 1000)} ago`)] : []);
}

function setState(text, kind) {
  fill("state", text ? [new Text(text)] : []);
  $("state").className = kind;
}

/** Returns the most important fact and its class. */
function state({ cluster, node }) {
  if (!cluster) return ["Running", "good"];
  if (cluster.stopped) return [`Consensus has stopped: ${cluster.stopped}`, "bad"];
  if (cluster.is_removed) return ["Removed from the cluster", "bad"];
  if (!cluster.members.some((member) => member.id === node)) return ["Not in a cluster yet", "bad"];
  const voters = cluster.members.filter((member) => member.voter);
  const answering = voters.filter((member) => member.answers).length;
  const [ailment] = cluster.ailments;
  const cause = ailment ? `, and ${ailment}` : "";
  if (!cluster.has_quorum) return [`No quorum: ${answering} of ${voters.length} voters answer${cause}`, "bad"];
  if (cluster.leader === null) return ["Electing a leader", "bad"];
  if (cluster.refuses_writes) return ["The store refuses writes", "bad"];
  if (ailment) return [ailment[0].toUpperCase() + ailment.slice(1), "bad"];
  const silent = cluster.members.filter((member) => !member.answers).map((member) => member.id);
  if (silent.length === 0) return [`Healthy, node ${cluster.leader} leads`, "good"];
  return [`No answer from node ${silent.join(", ")}`, "bad"];
}

function facts({ cluster, ...status }) {
  const optional = (format, value) => (value ?? null) === null ? null : format(value);
  return Object.entries({
    "Address": status.addr,
    "Version": status.version,
    "Up for": uptime((status.now - status.started) / 1000),
    "Connections": status.connections,
    "Voters that may fail": cluster?.may_fail,
    "Cluster version": cluster?.version,
    "Term": cluster?.term,
    "Revision": cluster?.revision.toLocaleString(),
    "Watches": cluster?.watches,
    "Store": optional(bytes, cluster?.store_bytes),
    "Free disk": optional(bytes, status.disk_free) ?? "unknown",
  })
    .filter(([, value]) => (value ?? null) !== null)
    .map(([name, value]) => element("div", {}, element("dt", {}, name), element("dd", {}, value)));
}

function memberRow(member, { cluster, node }) {
  let role = member.voter ? "follower" : "learner";
  if (member.id === cluster.leader && cluster.has_quorum) role = "leader";
  if (!member.answers) role = member.version ? "not working" : "no answer";
  if (member.is_starting) role = "starting";
  if (member.is_revoked) role = "revoked";
  return element("tr", {},
    element("th", { scope: "row" }, member.id, element("span", { class: "muted" }, member.id === node ? " this" : "")),
    element("td", { class: { "leader": "leader good", "no answer": "bad", "not working": "bad", "revoked": "bad" }[role] ?? "" }, role),
    element("td", { class: "address" }, member.addr),
    element("td", { class: "wide" }, member.path ?? "–"),
    element("td", { class: "wide" }, member.version ?? "–"),
    element("td", { class: member.is_full ? "number bad" : "number" }, member.disk_free === null ? "–" : bytes(member.disk_free)),
    element("td", { class: "number" }, member.lag?.toLocaleString() ?? "–"));
}

function transfers(status) {
  const recent = samples.slice(0, -1).filter((sample) => sample.at >= status.at - TRANSFER_WINDOW_MS);
  const items = status.transfers.map((transfer) => {
    const name = transferName(transfer);
    const isSame = (other) => other.number === transfer.number;
    const before = recent.find((sample) => sample.transfers.some(isSame));
    const old = before?.transfers.find(isSame);
    const details = [
      `${transfer.is_incoming ? "from" : "to"} ${transfer.peer}`,
      bytes(transfer.bytes) + (transfer.total === null ? "" : ` of ${bytes(transfer.total)}`),
      ...(old ? [`${bytes(Math.max(0, transfer.bytes - old.bytes) * 1000 / (status.at - before.at))}/s`] : []),
    ];
    const position = transfer.total ? { max: transfer.total, value: transfer.bytes } : {};
    return element("li", {},
      element("span", { class: "name" }, name),
      element("progress", { "aria-label": name, ...position }),
      element("p", { class: "muted" }, details.join(" · ")));
  });
  const more = status.running - items.length;
  if (more > 0) items.push(element("li", { class: "muted" }, `and ${more} more`));
  return items.length ? items : [element("li", { class: "muted" }, "None in progress")];
}

function transferName({ name, purpose, is_directory }) {
  if (purpose === "octopii.release") return `release ${name}`;
  return (name ?? purpose) + (is_directory ? "/" : "");
}

/** Each version has a line of its own, with the facts that belong to it. */
function releaseItem(release, hasQuorum) {
  const { name, current, staged, versions, without_majority, missing, followers, errors, rollout, can_read } = release;
  const isOpen = ["running", "halted"].includes(rollout?.state);
  const isComplete = followers.switched === followers.all && hasQuorum;
  // The node describes the version that the followers should run.
  const wanted = [
    [followers.all, `${followers.switched} of ${followers.all} followers up to date`, isComplete ? "good" : ""],
    [release.publisher, `published by ${release.publisher}`, "muted"],
    [release.note, release.note, "muted"],
  ];
  const outcome = {
    running: [`is rolling out, ${rollout?.batch} at a time`, ""],
    halted: ["has halted in its rollout", "bad"],
    undone: ["was undone in its rollout", "bad"],
    cancelled: ["was cancelled in its rollout", "muted"],
  }[rollout?.state];
  const hasCause = followers.failing || ["halted", "undone"].includes(rollout?.state);
  const lines = [
    [
      [true, name, "name"],
      [true, `${versions} kept`, "muted"],
      [without_majority, `${without_majority} without a majority of holders`, "bad"],
      [missing, `${missing} missing on this node`, "bad"],
      [followers.failing, `${followers.failing} of ${followers.all} followers failing`, "bad"],
      [!hasQuorum, "may be outdated without a quorum", "bad"],
    ],
    ...errors.map(([label, error]) => [[true, label, "muted"], [true, error, "muted"]]),
    [[hasCause && !can_read, `This token may not read the cause: run octopii release status ${name}`, "muted"]],
    current === null ? [[true, "No current version", ""]] : [[true, `Version ${current} is current`, ""], ...(isOpen ? [] : wanted)],
    outcome ? [[true, `Version ${rollout.version} ${outcome[0]}`, outcome[1]], ...(isOpen ? wanted : [])] : [],
    [[rollout?.reason, `Cause: ${rollout?.reason}`, "muted"]],
    [
      [staged, `Version ${staged} is staged`, ""],
      [staged && followers.all, `checked by ${followers.checked} of ${followers.all} followers`, ""],
    ],
  ];
  return element("li", {}, ...lines.map(factLine).filter((line) => line.hasChildNodes()));
}

/** Each fact has a condition, a text and a class. */
function factLine(facts) {
  const shown = facts.filter(([isShown]) => isShown).map(([, text, kind]) => element("bdi", { class: kind }, text));
  return element("p", {}, ...shown.flatMap((fact, index) => (index ? [" · ", fact] : [fact])));
}

function eventItem(event) {
  const time = new Date(event.time);
  const isToday = time.toDateString() === new Date().toDateString();
  const format = { timeStyle: "medium", hourCycle: "h23", ...(isToday ? {} : { dateStyle: "short" }) };
  return element("li", {},
    element("time", { datetime: time.toISOString() }, time.toLocaleString([], format)),
    element("span", { class: event.is_warning ? "bad" : "" }, event.message));
}

/** Returns the sample at the start of the window that ends with `samples[index]`. */
function earlier(index) {
  const first = samples.findIndex((sample) => sample.at >= samples[index].at - WINDOW_MS);
  return samples[Math.min(first, index - 1)];
}

function figure({ title, format, lines }) {
  const end = samples.at(-1).at;
  const windows = samples.map((now, index) => [now, earlier(index)]).filter(([now, before]) => before && now.at >= end - PLOT_MS);
  const span = Math.max(end - (windows[0]?.[0].at ?? end), 10_000);
  const series = Object.entries(lines).map(([name, measure], index) => ({
    name,
    kind: index === 0 ? "first" : "second",
    points: windows.map(([now, before]) => ({ x: 100 - 100 * (end - now.at) / span, value: measure(now, before) })),
  }));
  const peak = Math.max(0, ...series.flatMap(({ points }) => points.map(({ value }) => value ?? 0)));
  const legend = series.map(({ name, kind, points }) => {
    const latest = points.at(-1)?.value ?? null;
    return element("span", { class: kind }, `${name} ${latest === null ? "–" : format(latest)}`);
  });
  const paths = series.map(({ kind, points }) => element("path", { class: kind, d: outline(points, peak || 1) }));
  return element("figure", { class: "card" },
    element("figcaption", {}, element("h2", {}, title), element("p", {}, ...legend)),
    element("svg", { viewBox: "0 0 100 100", preserveAspectRatio: "none", "aria-hidden": "true" }, ...paths),
    element("p", { class: "axis muted" }, element("span", {}, `${Math.round(span / 1000)} s`), element("span", {}, peak ? `peak ${format(peak)}` : "")));
}

/** A latency has no value while there are no requests. The line then has a gap. */
function outline(points, peak) {
  return points.map(({ x, value }, index) => {
    if (value === null) return "";
    const position = `${x.toFixed(2)} ${(100 - 100 * value / peak).toFixed(2)}`;
    return (points[index - 1]?.value ?? null) === null ? `M${position}h0` : `L${position}`;
  }).join("");
}

/** Estimates a quantile of the durations between two states of a histogram, as Prometheus does. */
function quantile(share, now, before) {
  const rank = share * (now.count - before.count);
  if (rank <= 0) return null;
  const counts = now.counts.map((count, index) => count - before.counts[index]);
  const bucket = counts.findIndex((count) => count >= rank);
  if (bucket < 0) return now.bounds.at(-1);
  const [low, below] = [now.bounds[bucket - 1] ?? 0, counts[bucket - 1] ?? 0];
  return low + (now.bounds[bucket] - low) * (rank - below) / (counts[bucket] - below);
}

function scaled(value, step, units) {
  let unit = 0;
  for (; value >= step && unit < units.length - 1; unit++) value /= step;
  return (value < 10 && value > 0 ? value.toFixed(1) : Math.round(value)) + units[unit];
}

function bytes(value) {
  return scaled(value, 1024, [" B", " KiB", " MiB", " GiB", " TiB", " PiB"]);
}

function seconds(value) {
  return scaled(value * 1e6, 1000, [" µs", " ms", " s"]);
}

function uptime(value) {
  const [length, unit] = [[86400, "d"], [3600, "h"], [60, "min"]].find(([length]) => value >= 2 * length) ?? [1, "s"];
  return `${Math.floor(value / length)} ${unit}`;
}

function element(tag, attributes, ...children) {
  const isSvg = tag === "svg" || tag === "path";
  const node = isSvg ? document.createElementNS("http://www.w3.org/2000/svg", tag) : document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) node.setAttribute(name, value);
  node.append(...children);
  return node;
}

/** Replaces only the children that differ, so that a selection and the position of a screen reader stay. */
function fill(id, children) {
  const parent = $(id);
  children.forEach((child, index) => {
    const old = parent.childNodes[index];
    if (!old) parent.append(child);
    else if (!old.isEqualNode(child)) old.replaceWith(child);
  });
  while (parent.childNodes.length > children.length) parent.lastChild.remove();
}
