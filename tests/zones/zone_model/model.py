"""What the manual says that a zone and its variants contain. This module uses none of Aspen's code.

Names are relative to the zone. The SOA record and DNSSEC records aren't modelled.
"""

from dataclasses import dataclass, field, replace
from typing import NamedTuple

VIEWS = ("red", "blue")
ADDRESSES = ("A", "AAAA")
WHOLE_NAME = "ANY"
Key = tuple[str, str]
"""A name and a type."""


class Rejected(Exception):
    """An operation failed and changed nothing."""


class RRset(NamedTuple):
    ttl: int
    data: frozenset[str]


def rrset(ttl: int, *data: str) -> RRset:
    return RRset(ttl, frozenset(data))


class Change(NamedTuple):
    op: str
    name: str
    type: str | None = None
    data: tuple[str, ...] = ()
    ttl: int | None = None
    comment: str | None = None
    """None keeps the RRset's comment, and an empty string removes it."""


def put(mapping: dict, key: object, value: object) -> None:
    """Set a key, or remove it if the value is None."""
    if value is None:
        mapping.pop(key, None)
    else:
        mapping[key] = value


def differing(old: dict, new: dict) -> set:
    return {key for key in {*old, *new} if old.get(key) != new.get(key)}


@dataclass
class Content:
    """The content of a zone, of a view or of a file, or what a variant stores."""

    records: dict[Key, RRset] = field(default_factory=dict)
    comments: dict[Key, str] = field(default_factory=dict)
    hidden: dict[str, frozenset[str]] = field(default_factory=dict)
    """The types that a variant hides at each name."""

    def copy(self) -> Content:
        return Content(dict(self.records), dict(self.comments), dict(self.hidden))

    def names(self) -> set[str]:
        return {name for name, _ in (*self.records, *self.comments)} | set(self.hidden)

    def types(self, name: str) -> set[str]:
        return {rrtype for owner, rrtype in self.records if owner == name}

    def data(self, name: str, *rrtypes: str) -> set[str]:
        return {data for rrtype in rrtypes for data in self.records.get((name, rrtype), rrset(0)).data}

    def aliased(self) -> set[str]:
        return {name for name, rrtype in self.records if rrtype == "ALIAS"}

    def remove(self, name: str, *rrtypes: str) -> None:
        for rrtype in rrtypes:
            self.records.pop((name, rrtype), None)

    def hide(self, name: str, *rrtypes: str) -> None:
        hidden = {*self.hidden.get(name, ()), *rrtypes}
        put(self.hidden, name, frozenset({WHOLE_NAME} & hidden or hidden) or None)

    def unhide(self, name: str, *rrtypes: str) -> None:
        put(self.hidden, name, self.hidden.get(name, frozenset()).difference(rrtypes) or None)

    def without_alias_addresses(self) -> Content:
        content = self.copy()
        for name in self.aliased():
            content.remove(name, *ADDRESSES)
        return content

    def served(self) -> dict[Key, RRset]:
        """Return the records in DNS."""
        served = {key: records for key, records in self.records.items() if key[1] != "ALIAS"}
        for name in self.aliased() - {"@"}:
            if self.types(name).isdisjoint(ADDRESSES):
                served[name, "HINFO"] = rrset(60, '"no addresses" ""')
        return served

    def check_rules(self) -> None:
        for (name, rrtype), records in self.records.items():
            if rrtype == "CNAME" and (len(self.types(name)) > 1 or len(records.data) > 1):
                raise Rejected(f"the CNAME at {name} isn't alone")

    def edit(self, change: Change) -> None:
        """Apply one change of a batch, disregarding comments."""
        is_alias_deleted = change.op == "delete" and change.type in (None, "ALIAS")
        is_alias_replaced = change.op in ("set", "add") and change.type == "CNAME"
        if change.name in self.aliased() and (is_alias_deleted or is_alias_replaced):
            self.remove(change.name, "ALIAS", *ADDRESSES)
        self._write(change)

    def update(self, change: Change) -> None:
        """Apply one change of a dynamic update, which ignores a clash with a CNAME (RFC 2136 §3.4.2.2)."""
        others = self.types(change.name) - {change.type, "ALIAS"}
        if change.op == "delete" or not (others and "CNAME" in {change.type, *others}):
            is_replaced = change.op == "add" and change.type == "CNAME"
            self._write(change._replace(op="set") if is_replaced else change)

    def _write(self, change: Change) -> None:
        key = (change.name, change.type)
        old = self.records.get(key, rrset(0))
        if change.op == "set":
            self.records[key] = rrset(change.ttl, *change.data)
        elif change.op == "add":
            self.records[key] = rrset(change.ttl, *old.data, *change.data)
        elif change.op == "delete" and change.type is None:
            self.remove(change.name, *self.types(change.name) - {"NS", "ALIAS"})
        elif change.op == "delete":
            remaining = old.data.difference(change.data or old.data)
            put(self.records, key, RRset(old.ttl, remaining) if remaining else None)

    def edit_comments(self, changes: list[Change]) -> None:
        deleted: set[Key] = set()
        for change in changes:
            key = (change.name, change.type)
            if change.op != "delete":
                deleted.discard(key)
            elif not change.data:
                at_name = (each for each in self.comments if each[0] == change.name)
                deleted.update(each for each in at_name if change.type in (None, each[1]))
            if change.comment is not None:
                put(self.comments, key, change.comment or None)
        for key in deleted:
            del self.comments[key]

    def replaced_by(self, file: Content, kept_aliases: set[str]) -> Content:
        """Return the result of an import. A file without any ALIAS or any comment keeps the existing ones."""
        new = file.copy()
        for name in () if file.aliased() else kept_aliases:
            if "CNAME" not in file.types(name):
                new.records[name, "ALIAS"] = self.records[name, "ALIAS"]
        for name in new.aliased():
            for rrtype in ADDRESSES if file.types(name).isdisjoint(ADDRESSES) else ():
                put(new.records, (name, rrtype), self.records.get((name, rrtype)))
        if not file.comments:
            deleted = self.records.keys() - new.records.keys()
            new.comments = {key: text for key, text in self.comments.items() if text and key not in deleted}
        return new


class Entry(NamedTuple):
    """A change in the history of a zone or variant."""

    number: int
    before: Content
    after: Content

    def touched(self) -> set[tuple[str, object]]:
        """Return the fields of `Content` that changed, each with a key. An ALIAS includes its addresses."""
        before = vars(self.before)
        after = vars(self.after)
        touched = {(part, key) for part in before for key in differing(before[part], after[part])}
        for name, rrtype in differing(self.before.records, self.after.records):
            if rrtype == "ALIAS":
                touched.update(("records", (name, other)) for other in ("CNAME", *ADDRESSES))
        return touched


@dataclass
class Zone:
    name: str
    layers: dict[str, Content] = field(default_factory=lambda: {view: Content() for view in ("", *VIEWS)})
    """The zone's own content, under the empty string, and what each variant stores."""
    history: dict[str, list[Entry]] = field(default_factory=lambda: {view: [] for view in ("", *VIEWS)})
    is_signed: bool = False
    nsec3param: str = ""
    """Empty for NSEC. It matters only while the zone is signed."""
    views: tuple[str, ...] = ()
    query_acl: tuple[str, ...] = ()
    owns_delegation: bool = False
    """True if the cluster has added the parent's delegation for this zone, and not for an earlier one."""
    took_delegation: bool = False
    """True if the zone's deletion has removed its delegation, which an undo then restores."""

    def copy(self) -> Zone:
        history = {view: list(entries) for view, entries in self.history.items()}
        return replace(
            self, layers={view: layer.copy() for view, layer in self.layers.items()}, history=history
        )

    def exists_in(self, view: str) -> bool:
        return not self.views or view in self.views

    def shown(self, view: str) -> Content:
        base = self.layers[""]
        own = self.layers[view]
        records = {key: value for key, value in base.records.items() if self._inherits(view, *key)}
        comments = {key: value for key, value in base.comments.items() if self._inherits(view, *key)}
        comments = {key: comment for key, comment in (comments | own.comments).items() if comment}
        return Content(records | own.records, comments)

    def spare_placeholders(self, view: str) -> dict[Key, RRset]:
        """Return the placeholders that a view may serve although it overrides or hides their ALIAS."""
        return {
            (name, rrtype): records
            for (name, rrtype), records in self.layers[""].served().items()
            if view and rrtype == "HINFO" and self._inherits(view, name, rrtype)
        }

    def _inherits(self, view: str, name: str, rrtype: str) -> bool:
        own = self.layers[view]
        own_types = own.types(name)
        if own_types and "CNAME" in own_types | self.layers[""].types(name):
            return False
        needed = {WHOLE_NAME, rrtype, *(ADDRESSES if rrtype == "ALIAS" else ())}
        return needed.isdisjoint({*own_types, *own.hidden.get(name, ())})

    def change(self, view: str, changes: list[Change]) -> None:
        wanted = self.shown(view)
        for change in changes:
            wanted.edit(change)
        wanted.edit_comments(changes)
        deletions = (("delete", None), ("delete", "ALIAS"))
        released = {each.name for each in changes if (each.op, each.type) in deletions}
        released |= {each.name for each in changes if each.type == "CNAME" and each.op in ("set", "add")}
        self._check_alias_addresses(view, wanted, [each for each in changes if each.name not in released])
        aliases = {change.name for change in changes if change.type == "ALIAS" and change.op == "set"}
        self._store_edit(view, wanted, changes, aliases)

    def update(self, view: str, changes: list[Change]) -> None:
        changes = [each for each in changes if (each.op, each.name, each.type) != ("add", "@", "CNAME")]
        wanted = self.shown(view)
        for change in changes:
            wanted.update(change)
            hides_inherited = change.type is None and change.name not in self.layers[view].aliased()
            if hides_inherited or "CNAME" in wanted.types(change.name):
                wanted.remove(change.name, "ALIAS")
        self._check_alias_addresses(view, wanted, changes)
        self._store_edit(view, wanted, changes, aliases=set())

    def _check_alias_addresses(self, view: str, wanted: Content, changes: list[Change]) -> None:
        old = self.shown(view)
        for name in self.layers[view].aliased() & wanted.aliased() & {each.name for each in changes}:
            written = {each.type for each in changes if each.name == name and each.op in ("set", "add")}
            is_pinned = "ALIAS" not in written and not written.isdisjoint(ADDRESSES)
            keeps_target = old.data(name, "ALIAS") == wanted.data(name, "ALIAS")
            if keeps_target and (is_pinned or old.data(name, *ADDRESSES) != wanted.data(name, *ADDRESSES)):
                raise Rejected(f"{name} has an ALIAS")

    def _store_edit(self, view: str, wanted: Content, changes: list[Change], aliases: set[str]) -> None:
        wanted.check_rules()
        if not view:
            self.layers[""] = wanted
            return
        names = {change.name for change in changes if change.op != "comment"}
        names.update(name for name, _ in differing(self.shown(view).comments, wanted.comments))
        for name in names:
            is_deleted = Change("delete", name) in changes
            self._store_differences(view, name, wanted, is_deleted=is_deleted, sets_alias=name in aliases)

    def _store_differences(
        self, view: str, name: str, wanted: Content, *, is_deleted: bool, sets_alias: bool
    ) -> None:
        """Make a view show the wanted content at one name."""
        base = self.layers[""]
        own = self.layers[view]
        old_types = self.shown(view).types(name)
        types = wanted.types(name)
        has_own_alias = "ALIAS" in types and (sets_alias or name in own.aliased())
        own.unhide(name, *types - own.types(name))
        if has_own_alias or "ALIAS" in old_types - types:
            own.hide(name, *ADDRESSES)
        if is_deleted and old_types and base.types(name) and not types:
            own.hide(name, WHOLE_NAME)

        own.remove(
            name, *(rrtype for owner, rrtype in differing(own.records, wanted.records) if owner == name)
        )
        for rrtype in types if has_own_alias else types - {"ALIAS"}:
            key = (name, rrtype)
            if wanted.records[key] != base.records.get(key) or not self._inherits(view, *key):
                own.records[key] = wanted.records[key]
        unwanted = self.shown(view).types(name) - types
        own.hide(name, *unwanted - {"ALIAS"})
        if is_deleted and "ALIAS" in unwanted:
            own.hide(name, *ADDRESSES)
            # Store the addresses even if they equal those of the ALIAS.
            for rrtype in types.intersection(ADDRESSES):
                own.records[name, rrtype] = wanted.records[name, rrtype]
        if "CNAME" in own.types(name):
            own.hidden.pop(name, None)

        own.comments = {key: comment for key, comment in own.comments.items() if key[0] != name}
        for key in differing(self.shown(view).comments, wanted.comments):
            if key[0] == name:
                own.comments[key] = wanted.comments.get(key, "")

    def reset(self, view: str, name: str, rrtype: str | None) -> None:
        own = self.layers[view]
        if rrtype in ADDRESSES and name in own.aliased() and self.shown(view).data(name, rrtype):
            raise Rejected(f"{name} has an ALIAS")
        if WHOLE_NAME in own.hidden.get(name, ()):  # The zone's other types stay hidden.
            del own.hidden[name]
            base_types = self.layers[""].types(name)
            own.hide(name, *base_types - own.types(name) - {"ALIAS"})
        rrtypes = {rrtype}
        if rrtype is None:
            rrtypes = {*own.types(name), *own.hidden.get(name, ()), *(key[1] for key in own.comments)}
        elif rrtype == "ALIAS" or (rrtype in ADDRESSES and name in own.aliased()):
            rrtypes = {"ALIAS", *ADDRESSES}
        own.remove(name, *rrtypes)
        own.unhide(name, *rrtypes)
        for each in rrtypes:
            own.comments.pop((name, each), None)

    def load(self, view: str, file: Content) -> None:
        """Import a file. For a variant, one without the apex's NS records stands for one without an SOA."""
        file.check_rules()
        own = self.layers[view]
        kept_aliases = own.aliased()
        for name in () if file.aliased() else kept_aliases:
            if file.data(name, *ADDRESSES) not in (set(), self.shown(view).data(name, *ADDRESSES)):
                raise Rejected(f"{name} has an ALIAS")
        if not view or ("@", "NS") not in file.records:
            self.layers[view] = new = own.replaced_by(file, kept_aliases)
            for name in new.aliased() if view else ():
                new.hide(name, *ADDRESSES)
            return
        old = self.shown(view)
        wanted = old.replaced_by(file, kept_aliases)
        for name in wanted.names() | self.layers[""].names() | own.names():
            sets_alias = wanted.records.get((name, "ALIAS")) != old.records.get((name, "ALIAS"))
            if name in wanted.aliased() - own.aliased() and not sets_alias:
                for rrtype in ADDRESSES:  # An inherited ALIAS has the zone's addresses.
                    put(wanted.records, (name, rrtype), old.records.get((name, rrtype)))
            self._store_differences(view, name, wanted, is_deleted=True, sets_alias=sets_alias)
            if name not in wanted.names() | self.layers[""].names():
                own.hidden.pop(name, None)

    def undo(self, view: str, number: int, *, since: bool) -> None:
        entry, *later = (entry for entry in self.history[view] if entry.number >= number)
        touched_later = set().union(*(each.touched() for each in later))
        touched = entry.touched()
        for name in entry.before.aliased():
            if ("records", (name, "ALIAS")) not in touched:  # The ALIAS has overwritten these changes.
                touched -= {("records", (name, rrtype)) for rrtype in ADDRESSES}
        if since:
            touched |= touched_later
            for name in entry.before.aliased() & self.layers[view].aliased():  # Their addresses are derived.
                touched -= {("records", (name, rrtype)) for rrtype in ADDRESSES}
        elif touched & touched_later:
            raise Rejected("a later change touched the same RRset")
        layer = self.layers[view]
        for part, key in touched:
            put(vars(layer)[part], key, vars(entry.before)[part].get(key))
        layer.check_rules()
        for name in layer.aliased() if view else ():
            layer.hide(name, *ADDRESSES)
        for name, rrtype in layer.records:
            if rrtype == "CNAME":
                layer.hidden.pop(name, None)

    def follow_aliases(self) -> None:
        """Copy the addresses of each ALIAS target, as the leader does."""
        for view, layer in self.layers.items():
            shown = self.shown(view)
            for name in layer.aliased():
                ttl, (target,) = layer.records[name, "ALIAS"]
                for rrtype in ADDRESSES:
                    found = shown.records.get((target.removesuffix(f".{self.name}."), rrtype))
                    put(layer.records, (name, rrtype), found and RRset(min(ttl, found.ttl), found.data))
