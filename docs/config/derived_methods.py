"""A Griffe extension that shows the methods that `kvclient.blocking` derives. Griffe reads them as attributes."""

from typing import Any

from griffe import Attribute, Class, Docstring, Expr, ExprCall, ExprName, ExprSubscript, Extension, Function, Module

_MODULE = "kvclient.blocking._derive."


class DerivedMethods(Extension):
    def on_package(self, *, pkg: Module, **_context: Any) -> None:
        for cls in pkg.classes.values():
            if not cls.is_alias:
                _complete(cls)
        for module in pkg.modules.values():
            if not module.is_alias:
                self.on_package(pkg=module)


def _complete(cls: Class) -> None:
    for member in list(cls.members.values()):
        if isinstance(member, Attribute) and _is_derivation(member.value):
            cls.set_member(member.name, _derived_method(cls, member, member.value))
        elif isinstance(member, Function):
            for decorator in member.decorators:
                if _is_derivation(decorator.value):
                    member.docstring = _copy(_source(cls, decorator.value).docstring, member)


def _is_derivation(value: object) -> bool:
    return isinstance(value, ExprCall) and value.canonical_path.startswith(_MODULE)


def _source(cls: Class, call: ExprCall) -> Function:
    return cls.modules_collection[call.arguments[0].canonical_path]


def _derived_method(cls: Class, attribute: Attribute, call: ExprCall) -> Function:
    source = _source(cls, call)
    returns = source.returns
    if call.canonical_path == _MODULE + "wrapping":
        returns = _with_class(returns, call.arguments[1])
    elif call.canonical_path == _MODULE + "inline_iterator":
        returns = _with_class(returns, ExprName("Iterator"))
    method = Function(
        attribute.name, lineno=attribute.lineno, parameters=source.parameters, returns=returns, parent=cls
    )
    method.docstring = _copy(source.docstring, method)
    return method


def _with_class(annotation: Expr, cls: Expr) -> Expr:
    return ExprSubscript(cls, annotation.slice) if isinstance(annotation, ExprSubscript) else cls


def _copy(docstring: Docstring, parent: Function) -> Docstring:
    return Docstring(docstring.value, parent=parent, parser=docstring.parser, parser_options=docstring.parser_options)
