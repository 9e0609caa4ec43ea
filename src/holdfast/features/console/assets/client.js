// The connection to the cluster. The token goes only to the page's own origin and to the members that an agent lists.

const POLL_TIMEOUT_MS = 4000;
const MAX_POLL_TIMEOUT_MS = 64_000;
const REQUEST_TIMEOUT_MS = 240_000;
const STALE_MARGIN_MS = 5000;
/** Time that an agent gets to deliver a current status before the next one is tried. */
const SETTLE_MS = 15_000;
/** Interval at which the next agent is polled too, so that its collector need not start in the middle of a failover. */
const SPARE_INTERVAL_MS = 30_000;

export class Client {
  cluster = "";
  members = {};
  witnesses = [];
  /** By name: `data`, `error`, `intervalMs`, and `since` and `at`, the earliest start and the end of the collection on the browser's clock. */
  sections = {};
  origin = location.origin;
  /** False if the page was opened through an alias or a tunnel. The other agents do not accept such an origin. */
  canFailOver = false;
  isOperator = false;
  isConnected = false;
  #switchedAt = Date.now();
  #sparePolledAt = 0;
  #refusals = 0;
  #pollTimeoutMs = POLL_TIMEOUT_MS;
  #failures = 0;
  #headers;

  constructor(token, user) {
    const name = user.replace(/[^ -~]/g, "?") || "an operator";
    this.#headers = { Authorization: `Bearer ${token}`, "X-Holdfast-User": `${name} in the web console` };
  }

  /** Return the JSON response with its `status`, which is 0 if there was none. With a `body`, send a POST request. */
  async request(path, { origin = this.origin, body, epoch, timeoutMs = REQUEST_TIMEOUT_MS } = {}) {
    try {
      const response = await fetch(`${origin}/v1${path}`, {
        method: body ? "POST" : "GET",
        body: body && JSON.stringify(body),
        headers: epoch === undefined ? this.#headers : { ...this.#headers, "X-Holdfast-Epoch": epoch },
        credentials: "include", // for the client certificate
        redirect: "error",
        signal: AbortSignal.timeout(timeoutMs),
      });
      return { ...(await response.json()), status: response.status };
    } catch {
      return { status: 0, message: `the agent at ${origin} did not respond` };
    }
  }

  /** Check the token, and return the reason if it cannot be used. */
  async signIn() {
    const right = await this.request("/authorize", { body: {} });
    this.isOperator = right.status === 200;
    const { status, message, needs_certificate } = this.isOperator ? right : await this.request("/console/state");
    if (status === 200) return null;
    return status && !needs_certificate ? "this is neither the operator token nor the read-only token" : message;
  }

  /** Update the sections, and move to the next agent if this one fails or has no current view of the cluster. */
  async poll() {
    const sentAt = Date.now();
    const state = await this.request("/console/state", { timeoutMs: this.#pollTimeoutMs });
    this.#adjustTimeout(state.status !== 0, Date.now() - sentAt);
    this.isConnected = state.status === 200 && state.cluster === (this.cluster || state.cluster);
    if (state.status) this.#refusals = [401, 403].includes(state.status) ? this.#refusals + 1 : 0;
    if (this.isConnected) this.#merge(state, sentAt);
    const isUseful = this.isCurrent("status") && this.sections.status.data.dcs_reachable;
    const origins = this.#listOrigins();
    const next = origins[(origins.indexOf(this.origin) + 1) % origins.length];
    if (!this.isConnected || (!isUseful && Date.now() - this.#switchedAt >= SETTLE_MS)) {
      [this.origin, this.#switchedAt] = [next, Date.now()];
    } else if (isUseful && Date.now() - this.#sparePolledAt >= SPARE_INTERVAL_MS) {
      this.#sparePolledAt = Date.now();
      this.request("/console/state", { origin: next, timeoutMs: POLL_TIMEOUT_MS });
    }
  }

  /** Wait longer once every agent has failed, because they may all be slow. A fast response restores the timeout. */
  #adjustTimeout(hasResponded, elapsedMs) {
    this.#failures = hasResponded ? 0 : this.#failures + 1;
    const wantedMs = Math.min(Math.max(POLL_TIMEOUT_MS, 2 * elapsedMs), MAX_POLL_TIMEOUT_MS);
    if (hasResponded) this.#pollTimeoutMs = wantedMs;
    else if (this.#failures >= this.#listOrigins().length) this.#pollTimeoutMs = Math.max(this.#pollTimeoutMs, wantedMs);
  }

  #merge({ cluster, members, witnesses, sections }, sentAt) {
    Object.assign(this, { cluster, members, witnesses });
    this.canFailOver ||= Object.values(members).includes(location.origin);
    for (const [name, { data, error, age_s, collected_s, interval_s, duration_s = 0 }] of Object.entries(sections)) {
      const known = (this.sections[name] ??= { at: 0 });
      const [at, version] = [Date.now() - age_s * 1000, `${this.origin} ${collected_s}`];
      const since = sentAt - (age_s + duration_s) * 1000;
      // Another agent's data may be older than the page's, which is kept unless the browser's clock was set back.
      const isNewer = at > known.at || known.at > Date.now();
      if (data !== null && version !== known.version && isNewer) Object.assign(known, { data, at, since, version });
      Object.assign(known, { error, intervalMs: interval_s * 1000 });
    }
  }

  #listOrigins() {
    return this.canFailOver && Object.keys(this.members).length ? Object.values(this.members) : [location.origin];
  }

  /** True once every responding agent has refused the token, for example after it was replaced. */
  get isRefused() {
    return this.#refusals >= this.#listOrigins().length;
  }

  get agent() {
    return Object.keys(this.members).find((name) => this.members[name] === this.origin) ?? location.host;
  }

  findOrigin(node) {
    return (this.canFailOver && this.members[node]) || this.origin;
  }

  /** Return the age of the oldest data that a section can contain. */
  measureAgeMs(name) {
    return Math.max(0, Date.now() - this.sections[name].since);
  }

  /** True if a section is current, and no slow source has delayed it. Only such data counts as healthy. */
  isFresh(name) {
    return this.isCurrent(name) && this.measureAgeMs(name) < this.sections[name].intervalMs + 2 * STALE_MARGIN_MS;
  }

  /** True if a section's last collection has just succeeded. This suffices for actions, which the agent checks again. */
  isCurrent(name) {
    const section = this.sections[name];
    return Boolean(section?.data) && !section.error && Math.abs(Date.now() - section.at) < section.intervalMs + STALE_MARGIN_MS;
  }
}
