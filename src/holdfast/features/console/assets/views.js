// The headline and the cards. Each function takes the data of a section, and returns elements.

import { badge, bytes, clock, count, duration, el, icon, number, prose, timestamp } from "./dom.js";

/** Replaces a reassuring status in a stale section. */
const UNKNOWN = "Unknown until the data is current.";
const TITLE_LENGTH_MAX = 60;
/** Show a state. One from stale data is labelled, and never has the tone of health. */
const stateBadge = ([tone, text], isFresh) => (isFresh ? badge(tone, text) : badge(tone === "good" ? "idle" : tone, `last known: ${text}`));
const soft = (...children) => el("p.soft", ...children);
const facts = (rows) => el("dl.facts", rows.filter(Boolean).map(([name, ...value]) => [el("dt", name), el("dd", value)]));
const sentence = (text) => text && prose(/[.!?]$/.test(text) ? `${text} ` : `${text}. `);

const isFollowing = (s) => Boolean(s.region) && s.region.role !== "primary";
const known = (value, format) => (value === null ? "unknown" : format(value));

function describeRegion(r) {
  const peer = `${r.role === "primary" ? "Standby" : "Primary"} region ${r.peer}${r.peer_reachable ? "" : " (unreachable)"}`;
  if (r.role === "fenced") return peer;
  const lag = `${r.streaming === false ? "not streaming, " : ""}lag ${known(r.lag_bytes, bytes)}`;
  const commit = r.lag_ms === null && r.last_commit_ms ? `, last replicated commit at ${timestamp(r.last_commit_ms)}` : "";
  return `${peer}: ${lag}, RPO ${known(r.rpo_ms, duration)}${commit}`;
}

const SEVERITIES = { alarm: ["bad", "Alarm"], error: ["bad", "Error"], warning: ["warn", "Warning"], unknown: ["idle", "Unchecked"], notice: ["idle", "Notice"] };
const isSerious = (f) => f.severity === "alarm" || f.severity === "error";

/** Return the findings of a report. It is older than the status, which may already show the end of its alarms. */
function listFindings(report, client) {
  const hasRecovered = !report.ready && client.isFresh("status") && client.sections.status.data.healthy;
  return report.findings.filter((f) => !(hasRecovered && f.severity === "alarm"));
}

/** Return the story, unless the status, which is collected more often, has moved on. */
function findStory(client) {
  const { story, ready } = client.sections.findings?.data ?? {};
  const s = client.sections.status?.data;
  return story && s && story.epoch === s.epoch && ready === s.healthy && story.tolerance === s.tolerates ? story : null;
}

export function renderStory(client) {
  const story = findStory(client);
  if (!story) return null;
  const rows = { Failure: story.failure, Response: story.response, "Data loss": story.data_loss, Tolerates: story.tolerance, "Next step": story.next_step };
  const asOf = !client.isFresh("findings") && client.isCurrent("status") && ["As of", timestamp(client.sections.findings.since)];
  return facts([...Object.entries(rows).map(([name, text]) => text && [name, sentence(text)]), asOf]);
}

/** Return the tone, the title and the explanation of the cluster's health. Stale data never counts as healthy. */
export function assess(client) {
  const { data: s, since, error } = client.sections.status ?? {};
  if (!s) return error ? ["warn", "State unknown", error] : ["idle", "Connecting", "Waiting for the first status of the cluster"];
  const [tone, title, text] = assessStatus(s, client);
  if (client.isCurrent("status") && (client.isFresh("status") || !s.healthy)) return [tone, title, text];
  const reason = client.isConnected ? error ?? "The status is delayed" : "No agent responds";
  const lastTitle = ["Healthy", "Checking"].includes(title) ? "No current status" : `Last known: ${title}`;
  return [tone === "bad" ? "bad" : "warn", lastTitle, `${reason}. As of ${timestamp(since)}: ${text}`];
}

function assessStatus(s, client) {
  if (s.region?.role === "fenced") return ["bad", "This region is fenced", `It runs no server. Use region ${s.region.peer}, and run \`holdfast region rejoin\` here`];
  if (!s.dcs_reachable) return ["bad", "etcd is unreachable", s.tolerates];
  if (s.primary_lost) return ["bad", `Primary ${s.primary} has failed`, s.wait_reason ?? s.tolerates];
  const creation = client.isCurrent("findings") && client.sections.findings.data.findings.find((f) => f.code === "cluster_creating");
  if (creation && !s.healthy) return ["idle", "Being created", creation.message];
  if (s.wait_reason) return ["bad", s.primary || isFollowing(s) ? "The cluster is blocked" : "There is no primary", s.wait_reason];
  if (!s.phase) return ["bad", "There is no cluster state", s.tolerates];
  if (!s.primary && !isFollowing(s)) return ["warn", "Changing the primary", `Epoch ${s.epoch} is ${s.phase}. The proxies hold new statements`];
  if (s.paused) return ["warn", "Paused", "There is no automatic failover until the cluster is resumed"];
  const subject = isFollowing(s) ? `This is a standby region. ${describeRegion(s.region)}` : `Primary ${s.primary}`;
  const story = findStory(client);
  const summary = story ? subject : `${subject}. Fault tolerance: ${s.tolerates}`;
  if (!s.healthy) return ["warn", story?.title && story.title.length <= TITLE_LENGTH_MAX ? `Degraded: ${story.title}` : "Degraded", summary];
  const { data: report, since, error } = client.sections.findings ?? {};
  const isFresh = client.isFresh("findings");
  const problem = report && listFindings(report, client).find((f) => isSerious(f) || (f.area === "now" && f.severity !== "notice"));
  if (!problem && !isFresh) return [error ? "warn" : "idle", "Checking", `${summary}. There are no current findings yet`];
  if (!problem) return ["good", "Healthy", summary];
  const time = isFresh ? "" : ` at ${clock(since)} UTC`;
  return [isSerious(problem) ? "bad" : "warn", "Needs attention", `${subject}. First finding${time}${problem.subject && ` (${problem.subject})`}: ${problem.message}`];
}

export const renderHeadline = ([tone, title, text]) => [icon(tone), el("div", el("h1", title), el("p", sentence(text)))];

function renderFinding(f) {
  const subject = [f.subject, f.database && `in database ${f.database}`].filter(Boolean).join(" ");
  const remedy = [f.sql_node && `-- on ${f.sql_node}`, ...f.sql.map((statement) => `${statement};`), ...f.commands].filter(Boolean);
  return el("li", { "data-code": f.code }, badge(...(SEVERITIES[f.severity] ?? SEVERITIES.warning)),
    el("div", subject && el("b", `${subject}: `), sentence(f.message),
      soft([...f.detail.split("\n"), f.action && `Automatic action: ${f.action}`, f.hint].map(sentence)),
      f.consequences?.length > 0 && el("div.consequences", f.consequences.map((text) => soft(text))),
      remedy.map((line) => el("p", el("code", line))), soft(el("code", f.code), " · Runbook: ", el("code", f.runbook_command))));
}

export function renderFindings(report, client) {
  const items = listFindings(report, client).map(renderFinding);
  const status = client.sections.status?.data;
  const plan = status?.planned_switchover;
  if (plan) items.push(el("li", badge("idle", "Planned"), el("div", sentence(`A switchover is scheduled for ${timestamp(plan.at_ms)}`))));
  const isCurrent = client.isFresh("findings") && client.isFresh("status") && status.healthy;
  return [
    items.length ? el("ul.findings", items) : soft(isCurrent ? "The checks find no problem." : UNKNOWN),
    report.scheduled_age_s !== null && soft(`The setup and the tuning were checked at ${clock(client.sections.findings.at - 1000 * report.scheduled_age_s)} UTC. `,
      Object.entries(report.omitted).map(([area, n]) => sentence(`\`holdfast check ${area}\` lists ${count(n, "further finding")}`))),
  ];
}

function renderNode(node, s, isFresh) {
  const isPrimary = node.name === s.primary;
  const state =
    isPrimary && s.primary_lost ? ["bad", s.primary_lost]
    : !node.agent_alive ? ["bad", "no response"]
    : node.isolated ? ["warn", "isolated"]
    : node.streaming ? ["good", "streaming"]
    : node.role === "standby" ? ["warn", "not streaming"]
    : [isPrimary && node.role === "primary" ? "good" : "warn", node.role];
  const lag = node.lag_bytes === null ? "unknown" : bytes(node.lag_bytes);
  const replication = isPrimary ? `epoch ${s.epoch}` : `lag ${lag}${isFollowing(s) ? "" : ` · ${node.in_quorum ? "in" : "not in"} quorum`}`;
  return el(`li.box${isPrimary ? ".primary" : ""}`, { "data-node": node.name }, el("div", el("b", node.name), stateBadge(state, isFresh)),
    soft(replication), node.position && soft(el("code", node.position)), node.progress && soft(node.progress),
    node.pending_restart.length > 0 && soft("restart pending"));
}

function renderProxy(record, s, client) {
  const proxy = client.sections.traffic?.data?.find(({ name }) => name === record.name);
  const state = !proxy ? ["idle", "unknown"]
    : proxy.problem ? ["warn", "no status"]
    : proxy.held ? ["warn", "holding"]
    : proxy.serving ? ["good", "serving"] : s.region?.role === "standby" ? ["idle", "reads only"] : ["warn", "no primary"];
  return el("li.box", el("div", el("b", record.write_address), stateBadge(state, !proxy || client.isFresh("traffic"))),
    proxy && soft(proxy.problem || `${count(proxy.clients, "client")} · ${number(proxy.held)} held`));
}

/** Render a virtual address. Only the answer of a proxy shows that its host holds the address, or does not. */
function renderVirtualAddress(address, s, client) {
  const findAnswer = (name) => client.sections.traffic?.data?.find((proxy) => proxy.name === name);
  const proxies = s.proxies.filter((record) => record.virtual_write_address === address).map(({ name }) => ({
    host: s.components.find((c) => c.kind === "proxy" && c.name === name)?.host || name,
    state: findAnswer(name)?.virtual_address,
    isServing: findAnswer(name)?.serving,
  }));
  const holders = proxies.filter(({ state }) => state?.is_holder).map(({ host }) => host);
  const faults = s.components.filter((c) => c.kind === "virtual address service" && c.problem && proxies.some(({ host }) => host === c.host));
  const isImpaired = faults.length > 0 || proxies.some(({ state, isServing }) => state?.problem || (state?.is_holder && !isServing));
  const isFresh = client.isFresh("traffic") && client.isFresh("status"); // the faults are part of the status
  const state = holders.length ? [holders.length > 1 ? "bad" : isImpaired ? "warn" : "good", `on ${holders.join(", ")}`]
    : proxies.every(({ state }) => state) ? ["bad", "no holder"] : ["idle", "not observed"];
  return el("li.box", el("div", el("b", address), stateBadge(state, isFresh || !client.sections.traffic?.data)), faults.map((c) => soft(`${c.host}: ${c.problem}`)));
}

function renderEtcd(client) {
  const { data, error } = client.sections.etcd ?? {};
  if (!data?.length) return el("li.box.empty", error ?? "not observed");
  return data.map(({ name, state, is_learner }) => el("li.box", el("div", el("b", name),
    stateBadge([state === "healthy" ? "good" : is_learner || state === "not observed" ? "idle" : "bad", state], client.isFresh("etcd"))), is_learner && soft("learner")));
}

/** Return the names of the proxies that restrict traffic. One that did so `before` stays until it reports the end. */
export const listRamping = (proxies, before) =>
  proxies.filter(({ name, admission }) => (admission ? admission.shed || admission.ramp : before.includes(name))).map(({ name }) => name);

/** Render the progress of shedding and of the ramp. Each proxy has its own, and the least advanced one is shown. */
export function renderRamp(proxies) {
  const list = (key) => proxies.map(({ admission }) => admission?.[key]).filter(Boolean);
  const sheds = list("shed").sort((a, b) => a.since_ms - b.since_ms);
  const ramps = list("ramp").sort((a, b) => a.percent - b.percent || a.since_ms - b.since_ms);
  const render = (title, states, detail) => {
    const { since_ms, min_duration_s, percent = 100 } = states[0];
    const elapsed = duration(since_ms - (since_ms % (since_ms < 60_000 ? 1000 : 60_000)));
    return el("div.objective", el("div", el("b", title), el("span.n", min_duration_s ? `${elapsed} of at least ${duration(1000 * min_duration_s)}` : `for ${elapsed}`)),
      el("progress.warn", { value: Math.min(min_duration_s ? since_ms / (1000 * min_duration_s) : 1, percent / 100), "aria-label": title }),
      soft(detail, proxies.length > 1 && ` · at ${states.length} of ${proxies.length} proxies`));
  };
  const [shed] = sheds;
  const [ramp] = ramps;
  const unknown = proxies.filter(({ admission }) => !admission).map(({ name }) => name);
  return [
    el("div.stages",
      shed && render(`Shedding class ${shed.classes.join(", ")}`, sheds, `${count(sheds.reduce((total, { rejected }) => total + rejected, 0), "request")} rejected`),
      ramp && render(`Ramp ${ramp.held ? "held " : ""}at ${ramp.percent} %`, ramps, `Limit of ${count(ramp.limit, "concurrent statement")}`)),
    unknown.length > 0 && el("p.warn", `The progress at ${unknown.join(", ")} is unknown.`),
    el("p", prose("To admit all traffic now, run `holdfast traffic ramp end`.")),
  ];
}

export function renderTopology(s, client) {
  const column = (title, boxes) => el("div", el("h3", title), el("ul", boxes.length ? boxes : el("li.box.empty", "none")));
  const nodes = (isPrimary) => s.nodes.filter((node) => (node.name === (s.primary ?? s.relay)) === isPrimary).map((node) => renderNode(node, s, client.isFresh("status")));
  const votes = s.voters.filter((voter) => voter.would_fail_over).length;
  const witness = (name) => stateBadge(s.voters.find((v) => v.name === name)?.health_status ? ["good", `${name} votes`] : ["warn", `${name} has no assessment`], client.isFresh("status"));
  const row = (id, title, boxes) => el("div.members", { id }, el("h3", title), el("ul", boxes));
  const addresses = [...new Set(s.proxies.map((proxy) => proxy.virtual_write_address).filter(Boolean))];
  return [
    addresses.length > 0 && row("virtual-address", "Virtual address", addresses.map((address) => renderVirtualAddress(address, s, client))),
    el("div.topology", column("Proxies", s.proxies.map((proxy) => renderProxy(proxy, s, client))), column(s.relay ? "Relay" : "Primary", nodes(true)),
      column(s.primary || s.relay ? "Standbys" : "Nodes", nodes(false))),
    row("etcd", "etcd members", renderEtcd(client)),
    facts([
      s.region && ["Regions", !client.isFresh("status") && "Last known: ", describeRegion(s.region)],
      !isFollowing(s) && ["Quorum", prose(s.durability ?? "unknown")],
      !isFollowing(s) && ["Voters", `${votes} of ${s.voters.length} consider the primary failed; a failover needs ${s.votes_needed}`],
      !isFollowing(s) && client.witnesses.length > 0 && ["Witnesses", client.witnesses.map(witness)],
    ]),
  ];
}

export function renderReadiness({ primary, on_primary_loss: loss, untolerated = [], component_faults = [], slots_not_ready, region }, client) {
  const status = client.sections.status?.data;
  if (status?.dcs_reachable && status.primary !== primary) return soft("The primary has changed. Waiting for a new forecast.");
  const risks = [...untolerated, ...component_faults, ...loss.blockers, ...slots_not_ready];
  // The status is newer than the forecast, which must not reassure while the headline denies it.
  const isDegraded = status?.healthy === false;
  const isDenied = isDegraded && (status.paused || !status.dcs_reachable || status.hosts.some((host) => host.problems.length));
  if (isDegraded && !risks.length) risks.push(status.tolerates);
  const rto = client.sections.incidents?.data?.rto;
  const rpo = region ? `RPO ${known(region.rpo_ms, duration)}`
    : loss.rpo_bytes === null ? "Unknown" : loss.is_async ? `At least ${bytes(loss.rpo_bytes)} of WAL` : "No acknowledged commit";
  const state = !loss.candidate || untolerated.length || isDenied ? ["bad", "Not ready"] : risks.length ? ["warn", "Ready, with limits"] : ["good", "Ready"];
  return [
    el("p.figure", stateBadge(state, client.isFresh("readiness"))),
    loss.candidate
      ? facts([
        ["Candidate", el("b", loss.candidate), soft(prose(loss.reason))],
        ["Data loss", rpo],
        ["Duration", region ? "Depends on the operator" : rto ? [`About ${duration(rto.ms)}`, soft(rto.source)] : "Not measured yet"],
      ])
      : el("p", sentence(loss.reason)),
    risks.length > 0 && el("ul.notes", risks.map((text) => el("li", prose(text)))),
  ];
}

export function renderSlo({ objectives, window_days, requests, covered_s }, client) {
  const render = ({ description, measured_percent: measured, budget_remaining_percent: left, burn_rate_1h: burn }) => {
    const tone = left === null ? "idle" : left <= 0 ? "bad" : left < 25 ? "warn" : client.isFresh("slo") ? "good" : "idle";
    return el("div.objective", el("div", el("b", description), badge(tone, left === null ? "no data" : left <= 0 ? "budget spent" : `${number(Math.floor(left))} % left`)),
      el(`progress.${tone}`, { max: 100, value: Math.max(0, left ?? 0), "aria-label": `Error budget left: ${description}` }),
      measured !== null && soft(`Measured ${number(Math.floor(measured * 1000) / 1000, 3)} %`, burn !== null && ` · burn rate ${number(burn, 1)} in the last hour`));
  };
  return [objectives.map(render), soft(`${count(requests, "request")} in the last ${count(window_days, "day")}; the proxies counted for ${covered_s ? duration(1000 * covered_s) : "none"} of that time.`)];
}

export function renderBackups(s) {
  const { backups } = s;
  if (!backups) return soft("Unknown while etcd is unreachable.");
  const { newest, state, windows, jobs } = backups;
  const running = jobs.length > 0 && ["Running", jobs.join(", ")];
  if (!newest && isFollowing(s)) return soft(`Backups are taken in region ${s.region.peer}.`);
  if (!newest) return [el("p.figure", badge("warn", "No backup")), soft(prose("Run `holdfast backup create`.")), facts([running])];
  const describe = (w) => el("p", timestamp(w.start_ms), el("br"), `to ${w.end_ms === null ? "a gap in the WAL archive" : timestamp(Math.max(w.start_ms, w.end_ms))}`,
    w.missing_segment && ` (${w.missing_segment} is missing)`);
  return facts([
    ["Recoverable", windows.length ? windows.map(describe) : badge("bad", "no point in time")],
    ["Newest", `${newest.backup.kind}, ${bytes(newest.backup.size_bytes)} `, badge({ verified: "good", failed: "bad" }[state] ?? "idle", state), soft(timestamp(newest.backup.finished_ms))],
    backups.archive_lag_bytes !== null && ["Archive lag", `${bytes(backups.archive_lag_bytes)}, ${duration(backups.archive_lag_ms)}`],
    backups.restore_duration_ms !== null && ["Test restore", `took ${duration(backups.restore_duration_ms)}`],
    running,
  ]);
}

export const renderThrottled = ({ proxy_restrictions: limits }, client) =>
  limits.length ? el("ul.notes", limits.map((f) => el("li", `${f.subject}: ${f.message}`))) : soft(client.isFresh("status") ? "No proxy throttles or quarantines a query, or limits its clients." : UNKNOWN);

/** Render a table that becomes a list of labelled values on a phone. A column is a title and a class. */
const table = (columns, rows) =>
  el("table", el("thead", el("tr", columns.map(([title, kind]) => el(`th.${kind}`, title)))),
    el("tbody", rows.map((row) => el("tr", row.map((cell, i) => el(`td.${columns[i][1]}`, { "data-label": columns[i][0] }, cell))))));

export function renderIncidents({ newest, count: total }) {
  if (!total) return soft("No failover or switchover has been recorded.");
  const row = (i) => [
    [el("b", i.summary[0]), soft(i.summary.slice(1).join(" "))], timestamp(i.began_at_ms), duration(i.outage_ms),
    el("button", { "data-report": i.number, "aria-label": `Open report ${i.number} in a new tab` }, `Open report ${i.number}`),
  ];
  return [
    table([["Incident", "text"], ["Began", "n"], ["Outage", "n"], ["Report", "n"]], newest.map(row)),
    total > newest.length && soft(prose(`\`holdfast incident list\` shows all ${total}.`)),
  ];
}
