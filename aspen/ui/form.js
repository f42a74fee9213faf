// Fields with their labels, hints and errors, and forms that say why they failed.

import { h, setText } from "./dom.js";
import { sentence } from "./format.js";

let made = 0;

/** A text field for names and addresses, which the browser shouldn't correct. */
export function input(properties) {
  return h("input", { autocomplete: "off", autocapitalize: "none", spellcheck: "false", ...properties });
}

/** A choice among texts. */
export function select(texts) {
  const options = texts.map((text) => h("option", null, text));
  return h("select", null, options);
}

/** A control (input, select, textarea) under its label, with a hint and room for an error. Typing removes the error. */
export function field(label, control, hint) {
  const id = (control.id ||= `field-${++made}`);
  control.setAttribute("aria-describedby", `${id}-problem ${id}-hint`);
  control.problem = h("p", { id: `${id}-problem`, class: "note problem", role: "alert" });
  control.addEventListener("input", () => complain(control, ""), { capture: true });
  const advice = h("p", { id: `${id}-hint`, class: "note quiet" }, hint);
  return h("div", { class: "field" }, h("label", { for: id }, label), control, control.problem, advice);
}

/** Say at a `field`'s control what is wrong with it; "": nothing. */
export function complain(control, text) {
  control.setAttribute("aria-invalid", Boolean(text));
  setText(control.problem, text && sentence(text));
}

/** What the `run` of a form or dialog throws to blame one `field`, which gets the message and the focus. */
export function mistake(control, text) {
  return Object.assign(new Error(text), { control });
}

/** A checkbox or radio button, `input({type: "checkbox"})`, with its label. */
export function check(label, control) {
  return h("label", { class: "check" }, control, h("span", null, label));
}

/** Do `work` unless the button's earlier work still runs. The button isn't disabled, since it would lose the focus. */
export async function busy(button, work) {
  if (button.hasAttribute("aria-busy")) return;
  button.setAttribute("aria-busy", "true");
  try {
    await work();
  } finally {
    button.removeAttribute("aria-busy");
  }
}

/** A form: `content`, then `buttons`, of which the one of type "submit" calls `run`. What that throws is shown, and
    what was typed stays. */
export function form(content, buttons, run) {
  const problem = h("p", { class: "problem", role: "alert" });
  const onsubmit = (event) => {
    event.preventDefault();
    setText(problem, "");
    busy(event.submitter ?? event.target, run).catch(({ control, message }) => {
      if (!control) return setText(problem, sentence(message));
      complain(control, message);
      return control.focus();
    });
  };
  const oninput = () => setText(problem, "");
  return h("form", { onsubmit, oninput }, content, problem, h("div", { class: "buttons" }, buttons));
}
