import type { RunEvent } from "./events.js";

/** The parameters of a link to the simulator, as unvalidated text. */
export type Link = Record<"seed" | "servers" | "faults" | "until", string>;

/** A connection to a simulation. */
export interface Transport {
  send(command: string): void;
  close(): void;
}

/** The exports of `site/wasm`. */
export interface SimulatorModule {
  default(): Promise<unknown>;
  Simulator: { open(seed: string, servers: string, faults: string, until: string): Simulator };
}

export interface Simulator {
  execute(
    command: string,
    clockMs: number,
  ): { status: string; run?: Uint8Array<ArrayBuffer>; free(): void };
}

export interface Step {
  event: RunEvent;
  /** The diagram shows at least these events too. */
  view: RunEvent[];
  /** Two sentences. */
  text: string;
}

export interface Lesson {
  name: string;
  title: string;
  summary: string;
  /** For each recording in `runs/`, a function that finds its steps from its first event. */
  runs: Record<string, (start: RunEvent) => Iterable<Step>>;
  /** The link opens the simulator. */
  exercise: { text: string; link?: string };
  /** Links to the source, by their labels. */
  rules: Record<string, string>;
}
