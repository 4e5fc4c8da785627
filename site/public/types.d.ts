import type { RunEvent } from "./events.js";
import type { Attempt } from "./goals.js";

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

/** A message in the picture. One end may be a client or the coordinator. */
export type Arrow = Record<"from" | "to" | "label", string>;

/** The picture shows the servers after `event`, and otherwise only what the step lists. */
export interface Step {
  event: RunEvent;
  /** One or two sentences. */
  text: string;
  arrows?: Arrow[];
  /** The indexes of up to four log entries. */
  logs?: number[];
  /** A few words below a server, by its name. */
  notes?: Record<string, string>;
  /** The server at which a check fails. */
  culprit?: string;
}

/** Finds the steps of a recording from its first event. Throws if the run contradicts them. */
export type StepFinder = (start: RunEvent) => Iterable<Step>;

/** A step of an exercise, with one sentence. */
export interface LiveStep extends Step {
  /** In nanoseconds. It may be later than the event. */
  time: number;
  /** Whether nothing changes after this step without another move. */
  isRest?: boolean;
}

/** A click in an exercise, or a fault that its details have injected. */
export interface Move {
  /** In nanoseconds. */
  time: number;
  /** `put 1`, `cut 1 2`, `repair 1 2`, or a fault of a plan, such as `crash 1`. */
  text: string;
}

/** The result of checking an exercise's goal. */
export interface Verdict {
  /** A hint follows a wrong move. `next` is what to do or to watch on the way to the goal. */
  kind: "solved" | "hint" | "next";
  text: string;
  /** Whether the run waits at this step for a click. */
  stopsClock?: boolean;
}

/** A command of `crates/sim/src/live.rs`. */
export type Command = { do: string } & Record<string, unknown>;

export interface Exercise {
  /** States the goal. */
  question: string;
  answer: string;
  /** Checks the goal at one step. The page keeps the first solution. */
  check(attempt: Attempt): Verdict;
  servers: number;
  /** Whether the learner sees the logs, and can send puts. */
  hasLog?: boolean;
  /** The effect of a click on a running server. The default is a crash. */
  fault?: "crash" | "pause";
}

export interface Lesson {
  name: string;
  title: string;
  summary: string;
  /** By the name of a recording in `runs/`. */
  runs: Record<string, StepFinder>;
  exercise: Exercise;
  /** Links to the source, by their labels. */
  sources: Record<string, string>;
}

/** A rule of "Break Raft yourself". */
export interface Rule {
  /** Names both the planted bug and its recording. */
  name: string;
  title: string;
  summary: string;
  /** The page of the bug's patch. */
  patch: string;
  statement: string;
  question: string;
  steps: StepFinder;
  /** Paragraphs that answer the question. */
  reason: string[];
}

/** The part of a recording that a slide's details show. */
export interface Moment {
  run: string;
  since: RunEvent;
  event: RunEvent;
}

export interface Slide {
  scene: HTMLElement[];
  text?: string;
  moment?: Moment;
  /** Replaces the label "Next". */
  action?: string;
}

/** The slides of a lesson or a rule. */
export interface Deck {
  position: string;
  title: string;
  sources: Record<string, string>;
  slides: Slide[];
  exit: { text: string; href: string };
}
