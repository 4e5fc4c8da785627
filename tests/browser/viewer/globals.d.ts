// Types for scripts that run in the viewer's page. The viewer itself is untyped JavaScript.

// eslint-disable-next-line @typescript-eslint/no-explicit-any -- See above.
type Untyped = any;
type Open<Known> = Known & Record<string, Untyped>;

type Stage = Open<{
  run: Open<{
    at: Float64Array;
    nodes: { name: string; kind: string }[];
    bands: Untyped[];
    operations: Untyped[];
  }>;
  history: Open<{ marks: number[]; lost: number[]; moments: Untyped[]; arrivals: Untyped[] }>;
}>;

interface ServerState {
  role: string;
  power: string;
  term: number;
  vote: string;
  leader: string;
  progress: { peer: string; matched: number }[];
  first: number;
  last: number;
  durable: number;
  commit: number;
  applied: number;
}

/** The part of the viewer's `History` that typed scripts use. */
interface RunHistory {
  run: {
    count: number;
    seed: string | number | null;
    command: string;
    clock: string;
    at: Float64Array;
    node: Uint16Array;
    cause: Int32Array;
    fate: Uint8Array;
    nodes: { name: string; kind: string }[];
    bands: { kind: string; from: number; to: number; text: string; nodes: number[] }[];
    violations: { check: string; at: number; event: number | null; operations: number[] }[];
    operations: {
      client: number;
      number: number;
      text: string;
      keys: string[];
      from: number;
      to: number | null;
      point: number | null;
      index: number;
      order: number | null;
      outcome: string;
      answer: string;
    }[];
  };
  end: number;
  hasLinks: boolean;
  arrival: Int32Array;
  target: Int16Array;
  name(node: number): string;
  kind(event: number): string;
  classOf(event: number): number;
  eventAt(time: number): number;
  isHeardOf(node: number, event: number): boolean;
  state(node: number, event: number): ServerState;
  entry(node: number, index: number, event: number): { term: number; text: string } | null;
}

type App = Open<{ stage: Stage; stages: Stage[] }>;

/** Resolves to the application once the first frame is painted. */
declare const viewer: Promise<App>;
declare const app: App;

/** Counts the diagram's pixels in `box` whose colour is closer to `color` than `tolerance`. */
declare function countPixels(box: number[], color: string, tolerance: number): number;

declare module "viewer/*";
