// Form fields with labels, hints and validation errors.

import { reportFailure, runBusy } from "./changes.js";
import { h, setText } from "./dom.js";
import { toSentence } from "./format.js";

let idCounter = 0;

/** Create an input with autocompletion and spell checking disabled, as suits names and addresses. */
export function input(properties) {
  return h("input", { autocomplete: "off", autocapitalize: "none", spellcheck: "false", ...properties });
}

/** Create a drop-down list. */
export function select(texts) {
  const options = texts.map((text) => h("option", null, text));
  return h("select", null, options);
}

/** Wrap a control with its label, a hint, and space for an error. Typing clears the error. */
export function field(label, control, hint) {
  const id = (control.id ||= `field-${++idCounter}`);
  control.setAttribute("aria-describedby", `${id}-problem ${id}-hint`);
  control.problem = h("p", { id: `${id}-problem`, class: "note problem", role: "alert" });
  control.addEventListener("input", () => setFieldError(control, ""), { capture: true });
  const hintElement = h("p", { id: `${id}-hint`, class: "note quiet" }, hint);
  return h("div", { class: "field" }, h("label", { for: id }, label), control, control.problem, hintElement);
}

/** Show an error below the control of a `field`. An empty string clears it. */
export function setFieldError(control, text) {
  control.setAttribute("aria-invalid", Boolean(text));
  setText(control.problem, text && toSentence(text));
}

/** Create an error for a form's `run` to throw. The form shows it at `control` and moves the focus there. */
export function fieldError(control, text) {
  return Object.assign(new Error(text), { control });
}

/** Wrap a checkbox or radio button in its label. */
export function labelledCheck(label, control) {
  return h("label", { class: "check" }, control, h("span", null, label));
}

/**
 * Create a form that calls `run` on submit. If `run` throws, the form shows the error and keeps its input. If
 * the user has left the page by then, a toast shows it.
 */
export function form(content, buttons, run) {
  const problem = h("p", { class: "problem", role: "alert" });
  const onsubmit = (event) => {
    event.preventDefault();
    setText(problem, "");
    runBusy(event.submitter ?? event.target, run).catch((error) => {
      if (!problem.isConnected) return reportFailure(error);
      const { control, message } = error;
      if (!control) {
        setText(problem, toSentence(message));
        return problem.scrollIntoView({ block: "nearest" });
      }
      setFieldError(control, message);
      return control.focus();
    });
  };
  const oninput = () => setText(problem, "");
  return h("form", { onsubmit, oninput }, content, problem, h("div", { class: "buttons" }, buttons));
}
