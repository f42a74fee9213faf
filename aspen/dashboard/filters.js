// A form of filters whose values are in the page's URL, so that the result can be shared.

import { h } from "./dom.js";
import { input } from "./form.js";

/**
 * Return a path with those parameters that have a value.
 * @param {string} path
 * @param {Record<string, string | number | null | undefined>} values
 */
export function withQuery(path, values) {
  const query = new URLSearchParams();
  for (const [name, value] of Object.entries(values)) if (value) query.set(name, String(value));
  return query.size ? `${path}?${query}` : path;
}

export class Filters {
  /**
   * @param {string} page
   * @param {{query: URLSearchParams, go: (hash: string) => void}} context
   */
  constructor(page, { query, go }) {
    this.page = page;
    this.query = query;
    this.go = go;
  }

  /**
   * @param {string} name
   * @param {object} [properties]
   */
  text(name, properties) {
    return input({ name, value: this.query.get(name), ...properties });
  }

  /**
   * Create a drop-down list. It includes the URL's value even if `labels` doesn't, because that is in force.
   * @param {string} name
   * @param {Record<string, string>} labels
   */
  choice(name, labels) {
    const current = this.query.get(name) ?? "";
    const choices = new Map([["", "Any"], ...Object.entries(labels)]);
    if (!choices.has(current)) choices.set(current, current);
    const options = [...choices].map(([value, label]) =>
      h("option", { value, selected: value === current }, label),
    );
    return h("select", { name }, options);
  }

  /**
   * Create the form. It keeps the parameters for which it has no control.
   * @param {[string, HTMLInputElement | HTMLSelectElement][]} controls Each control, after its label.
   */
  form(controls) {
    const fields = controls.map(([label, control]) => {
      control.id = `filter-${control.name}`;
      return h("div", null, h("label", { for: control.id }, label), control);
    });
    const names = controls.map(([, control]) => control.name);
    const kept = Object.fromEntries([...this.query].filter(([name]) => !names.includes(name)));
    /** @param {Event} event */
    const onsubmit = (event) => {
      event.preventDefault();
      const entered = Object.fromEntries(controls.map(([, { name, value }]) => [name, value.trim()]));
      this.go(withQuery(this.page, { ...kept, ...entered }));
    };
    const isFiltered = names.some((name) => this.query.has(name));
    const clear = isFiltered && h("a", { href: withQuery(this.page, kept) }, "Clear");
    const buttons = h("div", { class: "buttons" }, h("button", null, "Filter"), clear);
    return h("form", { class: "filters", "aria-label": "Filters", onsubmit }, fields, buttons);
  }
}
