// The outline: the story of the run as a numbered list, and a timeline that shows only those steps.

const TOPIC_COLORS = { fault: "bad", operator: "dim", membership: "links", election: "entries", copy: "copies", client: "unknown" };
// The height of the row of numbered marks in each lane, and the radius of a mark.
const STEP_ROW = 24;
const STEP_RADIUS = 9;
// Above this number of visible steps, the marks are ticks without numbers.
const NUMBERED_MAX = 120;
// The maximum length of the list. The search narrows a longer one.
const LISTED_MAX = 2000;

class Outline {
  constructor(view) {
    Object.assign(this, view.run.outline);
    this.view = view;
    // The steps of a scenario's setup are folded away and have no numbers.
    this.begins = this.chapters.find((chapter) => !chapter.setup)?.t ?? 0;
    let count = 0;
    for (const step of this.steps) step.number = step.t >= this.begins ? ++count : null;
    this.marks = [];
    this.pointed = null;
  }

  get scene() { return this.view.scene; }

  // The time range of the numbered steps, with room for their marks.
  get range() {
    const last = this.steps.at(-1)?.t ?? 0, length = Math.max(150e3, last - this.begins);
    return [this.begins - length * 0.18, this.begins + length * 1.2];
  }

  list() {
    const words = this.scene.filter.text.toLowerCase().trim();
    const steps = this.steps.filter((step) => step.text.toLowerCase().includes(words));
    const listed = steps.slice(0, LISTED_MAX);
    const chapters = this.chapters.length > 0 ? this.chapters : [{ t: 0, title: "Key events", setup: false }];
    const parts = chapters.map((chapter, i) => {
      const inside = listed.filter((step) => step.t >= chapter.t && step.t < (chapters[i + 1]?.t ?? Infinity));
      return element("details", { className: "chapter", open: !chapter.setup }, element("summary", { textContent: chapter.title }),
        element("ol", { className: "steps" }, ...inside.map((step) => this.item(step))));
    });
    if (steps.length > listed.length) parts.push(element("p", { textContent: `${steps.length - listed.length} more steps are not listed.` }));
    const ending = element("ul", { className: "ending" }, ...this.ending.map((line) => element("li", { textContent: line })));
    return [...parts, element("details", { className: "chapter", open: true }, element("summary", { textContent: "At the end" }), ending)];
  }

  item(step) {
    const mark = element("b", { textContent: step.number ?? "" });
    mark.style.background = this.scene.colors[TOPIC_COLORS[step.topic]];
    return element("li", {}, element("button", {
      type: "button", onclick: () => this.view.open(step), onpointerenter: () => this.point(step), onpointerleave: () => this.point(null),
    }, mark, element("time", { textContent: `${(Math.floor(step.t / 1e3) / 1e3).toFixed(3)} s` }), element("span", { textContent: step.text })));
  }

  point(step) {
    if (step === this.pointed) return;
    this.pointed = step;
    this.view.draw();
  }

  // The step whose mark is at a canvas position, or null.
  hit(x, y) {
    return this.marks.find((mark) => Math.hypot(mark.x - x, mark.y - y) <= STEP_RADIUS + 1)?.step ?? null;
  }

  // Draws the servers' roles and copies, the clients' servers, and the marks of the steps.
  draw(lanes) {
    const { scene } = this, { context } = this.view.drawing;
    const visible = this.steps.filter((step) => step.t >= scene.from && step.t <= scene.to);
    this.view.drawing.seen = visible.length;
    this.marks = [];
    context.textBaseline = "middle";
    for (const lane of lanes) {
      context.font = "11px system-ui, sans-serif";
      if (lane.host) lane.strips.forEach((strip) => strip.shards.forEach((shard) => this.roles(lane, strip, shard)));
      else this.servers(lane);
      this.drawMarks(lane, visible.filter((step) => step.lanes.includes(lane.place)), visible.length <= NUMBERED_MAX);
    }
  }

  roles(lane, strip, shard) {
    const { run } = this.scene;
    const look = ({ role, owns, version }) => {
      if (role === NONE) return null;
      if (shard === CONFIGURATION) return role === 3 ? ["coordinator", "leader"] : [run.roles[role], ROLE_COLORS[role]];
      return owns ? ["★ owner", "leader"] : [run.copies[version], COPY_COLORS[version]];
    };
    this.bands(run.tracks[lane.place].get(shard).map((state) => ({ t: state.t, look: look(state) })), strip.y, strip.tall);
  }

  servers(lane) {
    const look = (host) => (host === null ? null : [`uses ${this.scene.run.lanes[host].server}`, "copyBackup"]);
    const changes = this.connections.filter((change) => change.lane === lane.place);
    this.bands(changes.map(({ t, host }) => ({ t, look: look(host) })), lane.axis + 3, STRIP);
  }

  // Draws one band for each period with the same look, which is a label and a colour name.
  bands(states, top, tall) {
    const { scene } = this, { drawing } = this.view, { context, colors } = drawing;
    const changes = states.filter((state, i) => String(state.look) !== String(states[i - 1]?.look));
    changes.forEach(({ t, look }, i) => {
      const x1 = Math.max(GUTTER, scene.x(t)), x2 = Math.min(scene.width, scene.x(changes[i + 1]?.t ?? scene.run.end));
      if (look === null || x2 <= x1) return;
      const [text, color] = look;
      context.fillStyle = colors[color];
      context.fillRect(x1, scene.y(top), Math.max(1, x2 - x1 - 1), tall - 1);
      if (tall > ROW_COMPACT) drawing.label(text, x1 + 5, scene.y(top) + tall / 2, x2 - x1 - 12, color === "leader" ? colors.onLeader : colors.onRole);
    });
  }

  // Marks that would overlap move to the right. A line joins each one to its time on the axis.
  drawMarks(lane, steps, numbered) {
    const { scene } = this, { context, colors } = this.view.drawing;
    const axis = scene.y(lane.axis), y = axis - STEP_ROW + 2;
    let free = GUTTER + STEP_RADIUS;
    context.font = "bold 10px system-ui, sans-serif";
    context.textAlign = "center";
    for (const step of steps) {
      const at = scene.x(step.t);
      context.fillStyle = context.strokeStyle = colors[TOPIC_COLORS[step.topic]];
      context.fillRect(at - 1, axis - 3, 2, 6);
      if (!numbered || step.number === null) continue;
      const x = Math.max(at, free);
      free = x + 2 * STEP_RADIUS + 1;
      this.marks.push({ x, y, step });
      context.lineWidth = 1;
      context.beginPath();
      context.moveTo(at, axis - 3);
      context.lineTo(x, y + STEP_RADIUS);
      context.stroke();
      shape(context, "dot", x, y, STEP_RADIUS + (step === this.pointed ? 3 : 0));
      context.fillStyle = colors.bg;
      context.fillText(step.number, x, y + 0.5);
    }
    context.textAlign = "start";
  }
}
