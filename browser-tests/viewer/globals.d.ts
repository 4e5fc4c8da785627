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

/** Resolves to the application once the first frame is painted. */
declare const viewer: Promise<typeof app>;
declare const app: Open<{ stage: Stage; stages: Stage[] }>;

/** Counts the diagram's pixels in `box` whose colour is closer to `color` than `tolerance`. */
declare function countPixels(box: number[], color: string, tolerance: number): number;

declare module "viewer/*";
