"""Types, bounds and generics of rustdoc's JSON as Rust source, for write_api.py."""

import re
from typing import Any

Json = dict[str, Any]

# The public path of an item of the standard library or of a dependency, from the path of its definition.
FOREIGN = [
    (r"(core|alloc)::", "std::"),
    (r"std::(ops|io|net|str|time|sync|future|fmt|hash|iter|process|ffi|num)::(?!atomic|mpsc)(\w+::)+", r"std::\1::"),
    (r"std::collections::(\w+::)+", "std::collections::"),
    (r"(bytes|bytesize|tracing_core|prost_reflect)::(\w+::)+", r"\1::"),
    (r"tracing_core::", "tracing::level_filters::"),
    (r"clap_builder::(\w+::)+", "clap::"),
    (r"serde_core::(ser|de)::", "serde::"),
    (r"tonic::(status|request|response|codec::decode)::", "tonic::"),
    (r"tonic::(metadata|transport)::(\w+::)+", r"tonic::\1::"),
    (r"tokio::runtime::task::(\w+::)+", "tokio::task::"),
    (r"tokio::net::tcp::split_owned::", "tokio::net::tcp::"),
    (r"tokio::(sync::(?:broadcast|mpsc|oneshot|watch)|sync|runtime|net|io)::(\w+::)*(?!Owned\w+Half)(?=\w+$)", r"tokio::\1::"),
    (r"prost::\w+::", "prost::"),
    (r"http::(\w+::)+", "hyper::http::"),
]
# Crates that the tests of the server can name.
NAMEABLE = "std bytes bytesize clap hyper prometheus_client prost prost_reflect serde tokio tonic tonic_health tracing".split()
# Traits that are unstable, or that no caller is promised.
IGNORED = {"Freeze", "UnsafeUnpin", "StructuralPartialEq", "TrivialClone", "UnwindSafe", "RefUnwindSafe", "Unpin"}


class Unnameable(Exception):
    """A type or a trait has no path that the module could use."""


def variant_of(value: Any) -> tuple[str, Any]:
    """The name and the content of a serialized enum."""
    return (value, None) if isinstance(value, str) else next(iter(value.items()))


class Names:
    """The short names of the module, each with its import."""

    def __init__(self) -> None:
        self.public: dict[str, str] = {}
        self.short: dict[str, str] = {}

    def of(self, canonical: str) -> str:
        path = self.public.get(canonical) or foreign(canonical)
        if path not in self.short:
            last = path.rpartition("::")[2]
            same = sum(known.endswith(f"::{last}") for known in self.short)
            self.short[path] = f"{last}_{same + 1}" if same else last
        return self.short[path]

    def imports(self) -> list[str]:
        return [f"use {path}{'' if path.endswith('::' + name) else ' as ' + name};" for path, name in sorted(self.short.items())]


def foreign(path: str) -> str:
    for pattern, replacement in FOREIGN:
        path = re.sub(f"^{pattern}", replacement, path)
    if path.partition("::")[0] not in NAMEABLE or path.rpartition("::")[2] in IGNORED:
        raise Unnameable(path)
    return path


class Syntax:
    """Renders the items of one crate."""

    def __init__(self, doc: Json, names: Names) -> None:
        self.doc, self.names = doc, names
        self.own = "Self"
        # The bounds of each `impl Trait` in the arguments of the present function.
        self.anonymous: list[Any] = []
        self.is_loose = False

    def name(self, number: int) -> str:
        return self.names.of("::".join(self.doc["paths"][str(number)]["path"]))

    def path(self, path: Json) -> str:
        return self.name(path["id"]) + self.arguments(path["args"])

    def arguments(self, arguments: Json | None) -> str:
        kind, inner = variant_of(arguments or {"angle_bracketed": {"args": [], "constraints": []}})
        if kind == "parenthesized":
            return self.signature(inner["inputs"], inner["output"])
        parts = [self.argument(argument) for argument in inner["args"]]
        for constraint in inner["constraints"]:
            how, value = variant_of(constraint["binding"])
            parts.append(constraint["name"] + (f" = {self.argument(value)}" if how == "equality" else f": {self.bounds(value)}"))
        return f"<{', '.join(parts)}>" if parts else ""

    def argument(self, argument: Json) -> str:
        kind, inner = variant_of(argument)
        return self.type(inner) if kind == "type" else inner["expr"] if kind == "const" else inner

    def signature(self, inputs: list[Json], output: Json | None) -> str:
        return f"({', '.join(map(self.type, inputs))})" + (f" -> {self.type(output)}" if output else "")

    def loose(self, kind: Json) -> str:
        """For use in a function's body: what cannot be named is inferred."""
        self.is_loose = True
        text = self.type(kind)
        self.is_loose = False
        return text

    def type(self, kind: Json) -> str:
        try:
            return self.exact_type(*variant_of(kind))
        except Unnameable:
            if self.is_loose:
                return "_"
            raise

    def exact_type(self, kind: str, inner: Any) -> str:
        match kind:
            case "primitive":
                return "_" if inner == "never" else inner
            case "generic":
                return self.own if inner == "Self" else inner
            case "resolved_path":
                return self.path(inner)
            case "tuple":
                return f"({', '.join(map(self.type, inner))}{',' * (len(inner) == 1)})"
            case "slice":
                return f"[{self.type(inner)}]"
            case "array":
                return f"[{self.type(inner['type'])}; {inner['len']}]"
            case "borrowed_ref":
                lifetime = f"{inner['lifetime']} " if inner["lifetime"] else ""
                target = self.type(inner["type"])
                return f"&{lifetime}{'mut ' * inner['is_mutable']}{f'({target})' if ' + ' in target else target}"
            case "dyn_trait":
                parts = [self.path(bound["trait"]) for bound in inner["traits"]]
                return "dyn " + " + ".join(filter(None, [*parts, inner["lifetime"]]))
            case "function_pointer":
                return "fn" + self.signature([kind for _, kind in inner["sig"]["inputs"]], inner["sig"]["output"])
            case "qualified_path":
                return f"<{self.type(inner['self_type'])} as {self.path(inner['trait'])}>::{inner['name']}"
            case "impl_trait" if self.anonymous:
                return f"Any{self.anonymous.index(inner)}"
            case "impl_trait":
                return "_" if self.is_loose else f"impl {self.bounds(inner)}"
        raise AssertionError(f"the type {kind} is not supported")

    def bounds(self, bounds: list[Json]) -> str:
        parts = []
        for kind, inner in map(variant_of, bounds):
            if kind == "trait_bound":
                lifetimes = ", ".join(parameter["name"] for parameter in inner["generic_params"])
                prefix = "?" if inner["modifier"] == "maybe" else f"for<{lifetimes}> " if lifetimes else ""
                parts.append(prefix + self.path(inner["trait"]))
            elif kind == "outlives":
                parts.append(inner)
        return " + ".join(parts)

    def name_anonymous(self, function: Json) -> list[str]:
        """Turns each `impl Trait` of the arguments into a type parameter."""
        kinds = [parameter["kind"].get("type") for parameter in function["generics"]["params"]]
        self.anonymous = [kind["bounds"] for kind in kinds if kind and kind["is_synthetic"]]
        return [f"Any{number}: {self.bounds(bounds)}" for number, bounds in enumerate(self.anonymous)]

    def parameters(self, generics: Json) -> str:
        names = [parameter["name"] for parameter in generics["params"]]
        return f"<{', '.join(names)}>" if names else ""

    def generics(self, all_generics: list[Json], more: list[str] | None = None) -> tuple[str, str]:
        """The declaration of the parameters, and the `where` clause."""
        declared, where = [generics["text"] for generics in all_generics if "text" in generics], []
        for generics in all_generics:
            for parameter in generics["params"]:
                name, (kind, inner) = parameter["name"], variant_of(parameter["kind"])
                if kind == "const":
                    declared.append(f"const {name}: {self.type(inner['type'])}")
                elif kind == "lifetime":
                    declared.insert(0, name)
                elif not inner["is_synthetic"]:
                    declared.append(f"{name}: {self.bounds(inner['bounds'])}".removesuffix(": "))
            predicates = [predicate["bound_predicate"] for predicate in generics["where_predicates"]]
            where += [f"{self.type(predicate['type'])}: {self.bounds(predicate['bounds'])}" for predicate in predicates]
        declared += more or []
        return f"<{', '.join(declared)}>" if declared else "", f" where {', '.join(where)}" if where else ""

    def forwarding_method(self, name: str, function: Json, target: str) -> str:
        """A method of a trait's implementation. Only the method of another implementor can give an `impl Trait`."""
        self.anonymous = []
        declared, where = self.generics([function["generics"]])
        inputs = [("self" if given == "self" else f"a{at}", self.type(kind)) for at, (given, kind) in enumerate(function["sig"]["inputs"])]
        output = self.type(function["sig"]["output"] or {"tuple": []})
        given = ", ".join("any()" if argument == "self" else argument for argument, _ in inputs)
        body = f"{target}({given})" if "impl " in output else "any()"
        head = f"{'async ' * function['header']['is_async']}fn {name}{declared}"
        return f"{head}({', '.join(': '.join(pair) for pair in inputs)}) -> {output}{where} {{ {body} }}"
