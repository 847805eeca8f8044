"""list_rust.py FILE.json...: turns rustdoc's JSON of a release into Rust code that compiles only while its interface works.

The code has a line for each module, function, constant, type and trait of the API, which docs/rust/library.md defines.
It is never run:

- a module imports all its names,
- a function is called by a wrapper with the same signature,
- a struct or an enum is taken apart, without `..` or `_` if it is exhaustive, and has its traits,
- a trait is implemented once with its required items, and once with all of them.
"""

from __future__ import annotations

import json
import re
import sys
from collections import Counter
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

Json = Any

# The API: four crates, and what the manual names of others. The other documents only define what these re-export.
API_CRATES = ("torchfs_objects", "torchfs_core", "torchfs_transfer", "torchfs_local")
API_NAMES = {
    "torchfs_meta": {"MetaConfig", "MetaNode", "MetaSettings", "backup", "bootstrap"},
    "torchfs_s3": {"AccessKeys", "GatewaySettings", "serve"},
}

# Traits that are unstable, or that programs do not use as bounds.
UNCHECKED_TRAITS = {"Freeze", "UnsafeUnpin", "StructuralPartialEq", "TrivialClone", "Drop"}

# A function takes these only by reference.
UNSIZED_TYPES = {"str", "[u8]", "std::path::Path"}

# Public paths of foreign items. The others are `crate::Name`, or `crate::module::Name` in MODULAR_CRATES.
FOREIGN_PATHS = {
    "BoxFuture": "futures::future::BoxFuture",
    "BoxStream": "futures::stream::BoxStream",
    "Deserialize": "serde::Deserialize",
    "DeserializeOwned": "serde::de::DeserializeOwned",
    "JoinHandle": "tokio::task::JoinHandle",
    "Serialize": "serde::Serialize",
    "Stream": "futures::Stream",
}
MODULAR_CRATES = {"core": "std", "alloc": "std", "std": "std", "tokio": "tokio", "tokio_util": "tokio_util"}
NESTED_MODULES = {"atomic", "mpsc", "watch", "oneshot"}

# Libraries that single modules of the workspace wrap. Of items with their types, only the names are checked.
WRAPPED_CRATES = {"http", "openraft", "rcgen", "rustls", "rustls_pki_types", "tarpc"}


def inner(item: Json) -> tuple[str, Json]:
    """The variant and the content of an enum in serde's notation."""
    return (item, None) if isinstance(item, str) else next(iter(item.items()))


def listed(parts: Iterable[str], before: str = "", after: str = "", between: str = ", ") -> str:
    text = between.join(filter(None, parts))
    return f"{before}{text}{after}" if text else ""


class Crate:
    """The items of one crate, and their syntax."""

    def __init__(self, file: str, public: dict[tuple[str, ...], str]) -> None:
        self.doc = json.loads(Path(file).read_text())
        self.root = self.item(self.doc["root"])
        # For the place where an item of the workspace is defined, the name by which programs refer to it.
        self.public = public
        self.self_type = "Self"

    def item(self, id: int) -> Json:
        return self.doc["index"].get(str(id))

    def origin(self, id: int) -> tuple[str, ...]:
        return tuple(self.doc["paths"][str(id)]["path"])

    def members(self, module: Json) -> Iterator[tuple[str, int]]:
        for item in map(self.item, module["inner"]["module"]["items"]):
            use = item["inner"].get("use")
            if use and use["is_glob"]:
                yield from self.members(self.item(use["id"]))
            elif use or item["name"]:
                yield (use["name"], use["id"]) if use else (item["name"], item["id"])

    def path(self, path: Json) -> str:
        origin = self.origin(path["id"])
        if origin[0].startswith("torchfs"):
            name = self.public[origin]
        elif origin[-1] in ("Option", "Vec", "String", "Box", "Send", "Sync", "Sized", "Clone", "Copy", "Default", "Unpin"):
            name = origin[-1]
        elif origin[0] in MODULAR_CRATES and origin[-1] not in FOREIGN_PATHS:
            modules = [origin[1], *(module for module in origin[2:-1] if module in NESTED_MODULES)]
            name = "::".join([MODULAR_CRATES[origin[0]], *modules, origin[-1]])
        else:
            name = FOREIGN_PATHS.get(origin[-1], f"{origin[0]}::{origin[-1]}")
        return name + self.arguments(path["args"])

    def arguments(self, arguments: Json) -> str:
        kind, it = inner(arguments or "none")
        if kind == "parenthesized":
            return f"({listed(map(self.type, it['inputs']))})" + (f" -> {self.type(it['output'])}" if it["output"] else "")
        if kind != "angle_bracketed":
            return ""
        parts = [arg.get("lifetime") or (self.type(arg["type"]) if "type" in arg else arg["const"]["expr"]) for arg in it["args"]]
        for constraint in it["constraints"]:
            kind, binding = inner(constraint["binding"])
            value = f" = {self.type(binding['type'])}" if kind == "equality" else f": {self.bounds(binding)}"
            parts.append(constraint["name"] + value)
        return listed(parts, "<", ">")

    def type(self, type: Json) -> str:
        kind, it = inner(type)
        if kind == "resolved_path":
            return self.path(it)
        if kind in ("generic", "primitive"):
            return {"Self": self.self_type, "never": "!"}.get(it, it)
        if kind == "tuple":
            return f"({listed(map(self.type, it))}{',' * (len(it) == 1)})"
        if kind == "slice":
            return f"[{self.type(it)}]"
        if kind == "array":
            return f"[{self.type(it['type'])}; {it['len']}]"
        if kind == "borrowed_ref":
            target = self.type(it["type"])
            target = f"({target})" if inner(it["type"])[0] in ("dyn_trait", "impl_trait") else target
            return f"&{listed([it['lifetime']], after=' ')}{'mut ' * it['is_mutable']}{target}"
        if kind == "dyn_trait":
            return listed([*map(self.trait_bound, it["traits"]), it["lifetime"]], "dyn ", between=" + ")
        if kind == "impl_trait":
            return f"impl {self.bounds(it)}"
        if kind == "function_pointer":
            return f"fn({listed(self.type(type) for _, type in it['sig']['inputs'])}){self.output(it['sig'])}"
        if kind == "qualified_path":
            owner = self.type(it["self_type"])
            return f"<{owner} as {self.path(it['trait'])}>::{it['name']}" if it["trait"]["path"] else f"{owner}::{it['name']}"
        raise SystemExit(f"no syntax for {type}")

    def output(self, signature: Json) -> str:
        return f" -> {self.type(signature['output'])}" if signature["output"] else ""

    def trait_bound(self, bound: Json) -> str:
        binder = listed((parameter["name"] for parameter in bound["generic_params"]), "for<", "> ")
        return binder + "?" * (bound.get("modifier") == "maybe") + self.path(bound["trait"])

    def bounds(self, bounds: Json) -> str:
        def bound(kind: str, it: Json) -> str:
            if kind == "use":
                return f"use<{listed(inner(captured)[1] for captured in it)}>"
            return self.trait_bound(it) if kind == "trait_bound" else it

        return listed((bound(*inner(each)) for each in bounds), between=" + ")

    def generics(self, *scopes: Json, extra: str = "") -> tuple[str, str]:
        """The parameters of nested scopes in angle brackets, and their `where` clause."""
        lifetimes, others, clauses = [], [extra], []
        for scope in scopes:
            for parameter in scope["params"]:
                name, (kind, it) = parameter["name"], inner(parameter["kind"])
                if kind == "lifetime":
                    lifetimes.append(name + listed(it["outlives"], ": ", between=" + "))
                elif kind == "const":
                    others.append(f"const {name}: {self.type(it['type'])}")
                elif not it["is_synthetic"]:
                    others.append(name + listed([self.bounds(it["bounds"])], ": "))
            for kind, it in map(inner, scope["where_predicates"]):
                if kind == "bound_predicate":
                    clauses.append(f"{self.type(it['type'])}: {self.bounds(it['bounds'])}")
                else:
                    clauses.append(f"{it['lifetime']}: {' + '.join(it['outlives'])}")
        return listed(lifetimes + others, "<", ">"), listed(clauses, " where ")

    def names(self, generics: Json, kinds: tuple[str, ...] = ("lifetime", "type", "const")) -> list[str]:
        parameters = [(parameter["name"], *inner(parameter["kind"])) for parameter in generics["params"]]
        return [name for name, kind, it in parameters if kind in kinds and not it.get("is_synthetic")]

    def call(self, item: Json, callee: str, *scopes: Json, extra: str = "") -> str:
        """A function that has the signature of the item, and calls it."""
        it = item["inner"]["function"]
        if not self.is_nameable(it):
            is_generic = any(scope["params"] for scope in [*scopes, it["generics"]])
            return "" if is_generic or extra else f"fn {item['name']}_() {{ let _ = {callee}; }}"
        parameters, clause = self.generics(*scopes, it["generics"], extra=extra)
        inputs = [self.type(type) for _, type in it["sig"]["inputs"]]
        output = self.output(it["sig"])
        # A function has no elision for the lifetime of `&self`.
        if inputs and it["sig"]["inputs"][0][0] == "self" and inputs[0][0] == "&" and inputs[0][1] != "'":
            named = self.output(named_lifetimes(it["sig"], "'s"))
            if named != output:
                inputs[0], output = "&'s " + inputs[0][1:], named
                parameters = listed(["'s", parameters[1:-1]], "<", ">")
        names = "abcdefghijklmnop"[: len(inputs)]
        is_async, is_const = it["header"]["is_async"], it["header"]["is_const"]
        turbofish = listed(self.names(it["generics"], ("type", "const")), "::<", ">")
        head = f"{'const ' * is_const}{'async ' * is_async}fn {item['name']}_{parameters}"
        body = f"{callee}{turbofish}({listed(names)}){'.await' * is_async}"
        return f"{head}({listed(f'{name}: {type}' for name, type in zip(names, inputs))}){output}{clause} {{ {body} }}"

    def pattern(self, item: Json, path: str, kind: Json) -> str:
        """A match arm for a struct or a variant, which checks the types of its fields."""
        shape, it = inner(kind)
        is_open = "non_exhaustive" in item["attrs"]
        if it is None:
            return f"{path}{' { .. }' * is_open} => {{}}"
        ids = it if shape == "tuple" else it["fields"]
        is_open = is_open or (None in ids if shape == "tuple" else it["has_stripped_fields"])
        fields = [self.item(id) for id in ids if id is not None]
        names = [f"_{field['name']}" if shape == "tuple" else field["name"] for field in fields]
        types = [f"&{self.type(field['inner']['struct_field'])}" if self.is_nameable(field["inner"]) else "_" for field in fields]
        check = f"let _: ({listed(types)}) = ({listed(names)});" if fields else ""
        if shape == "tuple" and not is_open:
            return f"{path}({listed(names)}) => {{ {check} }}"
        bindings = [f"{name[1:]}: {name}" for name in names] if shape == "tuple" else names
        return f"{path} {{ {listed([*bindings, '..' * is_open])} }} => {{ {check} }}"

    def data_type(self, item: Json, name: str) -> Iterator[str]:
        kind, it = inner(item["inner"])
        parameters, clause = self.generics(it["generics"])
        self.self_type = name + listed(self.names(it["generics"]), "<", ">")
        if kind == "struct":
            arms = [self.pattern(item, name, it["kind"])]
        else:
            variants = map(self.item, it["variants"])
            arms = [self.pattern(v, f"{name}::{v['name']}", v["inner"]["variant"]["kind"]) for v in variants]
            arms.append("_ => {}" * ("non_exhaustive" in item["attrs"] or it["has_stripped_variants"]))
        body = listed(arms, "match x { ", " }", between=" ") or "match *x {}"
        yield f"fn shape{parameters}(x: &{self.self_type}){clause} {{ {body} }}"
        yield from self.implementations(self.item(id)["inner"]["impl"] for id in it["impls"])

    def implementations(self, implementations: Iterable[Json]) -> Iterator[str]:
        traits: dict[tuple[str, str, str], list[str]] = {}
        for it in implementations:
            if it["blanket_impl"] or it["is_negative"] or not self.is_nameable([it["trait"], it["for"], it["generics"]]):
                continue
            if it["trait"] and self.origin(it["trait"]["id"])[-1] in UNCHECKED_TRAITS:
                continue
            self.self_type = self.type(it["for"])
            items = [item for item in map(self.item, it["items"]) if item]
            if it["trait"]:
                bound = self.path(it["trait"])
                types = [(item["name"], item["inner"]["assoc_type"]["type"]) for item in items if "assoc_type" in item["inner"]]
                if values := listed(f"{name} = {self.type(type)}" for name, type in types if self.is_nameable(type)):
                    bound = f"{bound[:-1]}, {values}>" if bound.endswith(">") else f"{bound}<{values}>"
                traits.setdefault((self.self_type, *self.generics(it["generics"])), []).append(bound)
                continue
            for item in items:
                path = f"<{self.self_type}>::{item['name']}"
                if "function" in item["inner"]:
                    yield self.call(item, path, it["generics"])
                else:
                    yield f"const _: {self.type(item['inner']['assoc_const']['type'])} = {path};"
        for number, ((type, parameters, clause), bounds) in enumerate(traits.items()):
            type = type.replace("'_", "'static")
            bound = re.sub("&(?!')", "&'static ", " + ".join(bounds).replace("'_", "'static"))
            if type in UNSIZED_TYPES or re.search(rf"\b{re.escape(type)}: [^,]*\?Sized", parameters + clause):
                yield f"fn has_{number}{parameters}(x: &{type}) -> &(impl {bound} + ?Sized){clause} {{ x }}"
            else:
                yield f"fn has_{number}{parameters}(x: {type}) -> impl {bound}{clause} {{ x }}"

    def is_nameable(self, value: Json) -> bool:
        """Whether the generated code can name all items that occur in a part of the JSON."""
        if isinstance(value, dict):
            if "path" in value and "id" in value:
                origin = self.doc["paths"].get(str(value["id"]), {"path": ["torchfs"]})["path"]
                if origin[0] in WRAPPED_CRATES or origin[0].startswith("torchfs") and tuple(origin) not in self.public:
                    return False
            return all(map(self.is_nameable, value.values()))
        return all(map(self.is_nameable, value)) if isinstance(value, list) else True

    def trait(self, item: Json, name: str) -> Iterator[str]:
        it = item["inner"]["trait"]
        items = list(map(self.item, it["items"]))
        if not self.is_nameable([it, [item["inner"] for item in items]]):
            return
        trait = name + listed(self.names(it["generics"]), "<", ">")
        parameters, _ = self.generics(it["generics"], extra="X")
        self.self_type = "X"
        for method in (item for item in items if "function" in item["inner"]):
            yield self.call(method, f"<X as {trait}>::{method['name']}", it["generics"], extra=f"X: {trait}")
        if it["bounds"]:
            implementor, _ = self.generics(it["generics"], extra=f"X: {trait}")
            yield f"fn supertraits{implementor}(x: X) -> impl {self.bounds(it['bounds'])} {{ x }}"
        if it["is_dyn_compatible"] and not any("assoc_type" in item["inner"] for item in items):
            yield f"fn object{self.generics(it['generics'])[0]}(_: &dyn {trait}) {{}}"
        implementations = [self.item(id)["inner"]["impl"] for id in it["implementations"]]
        # Those for types of the workspace are checked with the type.
        yield from self.implementations(each for each in implementations if not self.is_own(each["for"]))
        if any("generic" in each["for"] or each["blanket_impl"] for each in implementations):
            return
        self.self_type = "Self"
        required = [item for item in items if not item["inner"].get("function", {}).get("has_body")]
        for type, chosen in [("Least", required), ("Most", items)][: 1 + (required != items)]:
            clause = listed([self.bounds(it["bounds"])], " where Self: ")
            body = listed(map(self.definition, chosen), between=" ")
            yield f"struct {type}<X>(X); impl{parameters} {trait} for {type}<X>{clause} {{ {body} }}"

    def is_own(self, type: Json) -> bool:
        return "resolved_path" in type and self.item(type["resolved_path"]["id"]) is not None

    def definition(self, item: Json) -> str:
        kind, it = inner(item["inner"])
        if kind != "function":
            raise SystemExit(f"no definition for the {kind} {item['name']}")
        parameters, clause = self.generics(it["generics"])
        inputs = listed(f"{'self' if name == 'self' else '_'}: {self.type(type)}" for name, type in it["sig"]["inputs"])
        head = f"{'async ' * it['header']['is_async']}fn {item['name']}{parameters}"
        return f"{head}({inputs}){self.output(it['sig'])}{clause} {{ loop {{}} }}"

    def checks(self, item: Json, name: str) -> Iterator[str]:
        kind, it = inner(item["inner"])
        if kind in ("struct", "enum"):
            yield from self.data_type(item, name)
        elif kind == "trait":
            yield from self.trait(item, name)
        elif kind == "function":
            yield self.call(item, name)
        elif kind in ("constant", "static"):
            yield f"fn value() {{ let _: &{self.type(it['type'])} = &{name}; }}"
        elif kind == "type_alias" and self.is_nameable(it):
            alias = name + listed(self.names(it["generics"]), "<", ">")
            yield f"fn alias{self.generics(it['generics'])[0]}(x: {alias}) -> {self.type(it['type'])} {{ x }}"


def named_lifetimes(value: Json, name: str) -> Json:
    """A part of the JSON with a name for each elided lifetime."""
    if isinstance(value, dict):
        if "parenthesized" in value:
            return value
        value = {key: named_lifetimes(each, name) for key, each in value.items()}
        return {**value, "lifetime": value["lifetime"] or name} if "is_mutable" in value and "lifetime" in value else value
    if isinstance(value, list):
        return [named_lifetimes(each, name) for each in value]
    return name if value == "'_" else value


def main(files: list[str]) -> None:
    public: dict[tuple[str, ...], str] = {}
    crates = {crate.root["name"]: crate for crate in (Crate(file, public) for file in files)}
    definitions = {
        (*place["path"], place["kind"] == "module"): (crate, crate.item(id))
        for crate in crates.values()
        for id, place in crate.doc["paths"].items()
        if place["crate_id"] == 0
    }
    items: dict[tuple[str, ...], tuple[Crate, Json]] = {}

    print("// Generated by scripts/list_rust.py. If a line does not compile, see ../README.md.")
    modules = [(name, crates[name], crates[name].root) for name in [*API_CRATES, *API_NAMES]]
    for path, crate, module in modules:
        members = sorted(set(crate.members(module)))
        if path in API_NAMES:
            members = [(name, id) for name, id in members if name in API_NAMES[path]]
        print(f"const _: () = {{ use {path}::{{{listed(sorted({name for name, _ in members}))}}}; }};")
        for name, id in members:
            # The JSON has only the name of an item that is exported from a hidden module.
            if str(id) not in crate.doc["paths"]:
                continue
            origin = crate.origin(id)
            is_module = crate.doc["paths"][str(id)]["kind"] == "module"
            owner, item = definitions.get((*origin, is_module), (None, None))
            if item and is_module:
                modules.append((f"{path}::{name}", owner, item))
            elif item and origin not in public:
                public[origin], items[origin] = f"{path}::{name}", (owner, item)

    # Types with a unique name are imported, which keeps the lines short.
    types = [origin for origin, (_, item) in items.items() if {"struct", "enum", "trait", "type_alias"} & set(item["inner"])]
    counts = Counter(public[origin].rpartition("::")[2] for origin in types)
    imports: dict[str, list[str]] = {}
    for origin in types:
        module, _, name = public[origin].rpartition("::")
        if counts[name] == 1:
            imports.setdefault(module, []).append(name)
            public[origin] = name
    for module, names in imports.items():
        print(f"use {module}::{{{listed(names)}}};")
    for origin, (crate, item) in items.items():
        if checks := listed(crate.checks(item, public[origin]), between=" "):
            print(f"const _: () = {{ {checks} }};")


if __name__ == "__main__":
    main(sys.argv[1:])
