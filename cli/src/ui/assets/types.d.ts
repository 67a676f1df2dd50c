// The fields of the server's JSON that the page reads. 64-bit integers are strings.

export interface Resource<T> {
  data: T | null;
  error: string | null;
}

export interface Cluster {
  freshness: { linearizable: boolean; age_ms: string };
  leader_id: string | null;
  term: string;
  feature_level: number;
  servers: Server[];
  rings: Ring[];
}

export interface Server {
  id: string;
  endpoint: string;
  voter: boolean;
  matched_index: string | null;
  trouble: string | null;
  diverged: boolean;
}

export interface Skew {
  max_over_mean: number;
  max_node: string;
}

export interface Ring {
  ring: string;
  generation: string;
  epoch: string;
  checksum: string;
  slot_bits: number;
  strategy: string;
  kind: string;
  exclusive: boolean;
  external: External | null;
  rf: number;
  w: number;
  r: number;
  founded: boolean;
  paused: string | null;
  recovery: string | null;
  conditions: { code: string; node: string | null; since_ms: string | null }[];
  nodes: RingNode[];
  changes: Change[];
  transition: Transition | null;
  transitions_left: number | null;
  repartition: Repartition | null;
  wave: { owner: string; successor: string; ranges: number } | null;
  progress: { bytes_per_second: number | null; copies_per_second: number | null; eta_ms: number | null } | null;
  skew: Record<'keys' | 'bytes' | 'requests', Skew | null>;
  balance: Balance | null;
}

export interface External {
  moves: Move[];
  move_count: number;
  movers: string[];
  switched_slots: number;
  remaining_slots: number;
}

export interface Move {
  id: string;
  task: string;
  source: string | null;
  target: string | null;
  slots: string;
  slot_count: number;
  omitted_slots?: number;
  state: string;
  waiting_for: string | null;
  mover: string | null;
  failures: number;
  failed_task: string | null;
  error: string | null;
  fenced_ms: string | null;
}

export interface Balance {
  by: string;
  excluded: string[];
  mode: string;
  every_ms: string;
  state: string;
  reason: string;
  state_ms: string;
  skew: number | null;
  expected_skew: number | null;
  bound: number | null;
  nodes: BalanceNode[];
  moves: { slot: number; from: string; to: string; load: number }[];
  rounds: BalanceRound[];
}

export interface BalanceNode {
  node: string;
  load: number;
  expected_load: number;
  share: number;
  slow: boolean;
}

export interface BalanceRound {
  id: string;
  at_ms: string;
  skew: number;
  expected_skew: number;
  planned: number;
  moved: number;
  failure: string;
  dropped_keys: string;
  transfers: { from: string; to: string; from_ratio: number; to_ratio: number; slots: number[] }[];
}

export interface Repartition {
  hash: string;
  seed: string;
  phase: string;
  copied_percent: number;
  verified_percent: number;
  copied_bytes: string;
  waiting_for: string[];
}

export type Measure = 'keys' | 'bytes' | 'requests_per_second';

export interface RingNode {
  node: string;
  zone: string;
  weight: number;
  endpoint: string;
  problem: string | null;
  data_loss: string | null;
  state: string;
  member: boolean;
  down: boolean;
  word: string | null;
  heard_ms_ago: string | null;
  /** Set by the page. */
  reach?: string;
  linked: boolean | null;
  replica_ranges: number;
  owned_ranges: number;
  adopted_epoch: string | null;
  load:
    (Record<Measure, string | number | null> & { hot_ranges: { slot: number; requests_per_second: number }[] }) | null;
}

export interface Change {
  id: string;
  kind: string;
  node: string;
  about: string;
  state: string;
  reason: string;
}

export interface Transition {
  id: string;
  step: number;
  step_name: string;
  changed_ranges: number;
  copies: number;
  copied: number;
  verified: number;
  copied_bytes: string;
  waiting_for: string[];
  changes: string[];
  balances: boolean;
}

export interface Report {
  status: string;
  members: { ring: string; node: string; reach: string }[];
  checks: { name: string; status: string; summary: string }[];
  findings: {
    severity: string;
    code: string;
    ring: string | null;
    server: string | null;
    message: string;
    remedy: string;
  }[];
}

export interface Layout {
  checksum: string;
  slot_bits: number;
  nodes: { node: string }[];
  runs: [firstSlot: number, owner: number, moving: number][];
}

export interface Placement {
  epoch: string;
  hash: string;
  slot: number;
  replicas: string[];
  moving: { from: string[]; to: string[]; step_name: string } | null;
}

export interface Plan {
  plan: string;
  changes: string[];
  state: string;
  created_at_ms: string;
  changed_ranges: number;
  outlook?: Outlook | null;
}

type BeforeAfter<T> = { before: T; after: T };

export interface Outlook {
  copies: number;
  copied: { bytes: string } | null;
  copy_ms: string | null;
  short_ranges: BeforeAfter<number>;
  unspread_ranges: BeforeAfter<number>;
  warnings: string[];
  nodes: PlanNode[];
}

export interface PlanNode extends BeforeAfter<{ ranges: number; share_ppm: number; held: { bytes: string } | null }> {
  node: string;
  zone: string;
  gained: number;
  lost: number;
}

export interface Epoch {
  epoch: string;
  created_at_ms: string;
  changes: string[];
}

export interface Audit {
  records: AuditRecord[];
  more: boolean;
}

export interface AuditRecord {
  time_ms: string;
  actor: string;
  action: string;
  details: string;
  reason: string | null;
  outcome: string;
  error: string | null;
  generation: string | null;
  epoch: string | null;
}

export interface Adoption {
  epoch: string;
  watchers: number;
  adopted: number;
  servers: ({ endpoint: string; trouble: string | null; watchers: number; adopted: number } & Record<
    `after_${50 | 99 | 100}_ms`,
    string | null
  >)[];
  slowest: {
    name: string;
    address: string;
    server: string;
    applied: string;
    open_ms: string;
    age_ms: string | null;
    reported_ms_ago: string | null;
  }[];
  forks: { name: string; address: string; server: string; epoch: string }[];
}
