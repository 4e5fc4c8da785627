// Where the lane of each node is in the diagram.

/** Height of the times above the lanes. */
export const AXIS = 30;

/** Height of the row above a client's lane, for the labels of operations that show a violation. */
const CAPTION = 15;

/** Where each lane is. */
export function layout(run, hidden, height) {
  const lanes = [];
  const rank = { world: 0, coordinator: 1, server: 2, client: 3 };
  const shown = run.nodes
    .map((node, number) => ({ node: number, kind: node.kind, name: node.name }))
    .filter(({ name }) => !hidden.has(name))
    .sort((left, right) => rank[left.kind] - rank[right.kind]);
  const count = (kind) => shown.filter((lane) => lane.kind === kind).length;
  const clientHeight = count("client") > 10 ? 20 : 26;
  const involved = new Set(run.violations.flatMap(({ nodes, operations }) =>
    (operations?.length ? operations.map((index) => run.operations[index].client) : nodes)));
  const captionOf = ({ node, kind }) => (kind === "client" && involved.has(node) ? CAPTION : 0);
  const captions = shown.reduce((sum, lane) => sum + captionOf(lane), 0);
  const fixed = AXIS + 12 + captions + count("client") * clientHeight
    + (count("world") + count("coordinator")) * 30;
  const room = (height - fixed) / Math.max(count("server"), 1);
  const serverHeight = Math.max(46, Math.min(120, room));
  let top = AXIS;
  for (const lane of shown) {
    const size = { world: 30, coordinator: 30, server: serverHeight, client: clientHeight };
    const caption = captionOf(lane);
    top += caption;
    lanes.push({ ...lane, caption, place: lanes.length, top, height: size[lane.kind], middle: top + size[lane.kind] / 2 });
    top += size[lane.kind];
  }
  return { lanes, byNode: new Map(lanes.map((lane) => [lane.node, lane])), height: top + 12 };
}
