//! Formats types and signatures, in a form that does not depend on private modules or parameter
//! names.

use std::cell::RefCell;
use std::collections::HashMap;

use rustdoc_types::{
    AssocItemConstraintKind, Function, FunctionSignature, GenericArg, GenericArgs, GenericBound,
    GenericParamDef, GenericParamDefKind, Generics, Path, PreciseCapturingArg, Term,
    TraitBoundModifier, Type, WherePredicate,
};

use super::exports::{ItemRef, Workspace};

/// Modules of the standard library whose items are unambiguous without the module's name.
const PRELUDE: [&str; 9] =
    ["boxed", "clone", "cmp", "convert", "default", "marker", "option", "result", "string"];

/// Formats the types that occur in the description of one item.
pub(super) struct Renderer<'a> {
    pub(super) workspace: &'a Workspace,
    pub(super) names: &'a HashMap<ItemRef, &'a str>,
    /// The described item, which is written as `Self`.
    pub(super) subject: ItemRef,
    /// The items of the workspace that have been named so far.
    pub(super) mentioned: RefCell<Vec<ItemRef>>,
}

pub(super) fn join(parts: impl IntoIterator<Item = String>, separator: &str) -> String {
    parts.into_iter().collect::<Vec<_>>().join(separator)
}

/// Surrounds `text`, unless it is empty.
pub(super) fn wrap(before: &str, text: &str, after: &str) -> String {
    if text.is_empty() { String::new() } else { format!("{before}{text}{after}") }
}

impl Renderer<'_> {
    /// The public path of an item of the workspace. Other items are named without their modules,
    /// which are often private.
    pub(super) fn name(&self, at: ItemRef) -> String {
        if self.workspace.item(at).is_some() {
            self.mentioned.borrow_mut().push(at);
        }
        if let Some(name) = self.names.get(&at) {
            return (*name).to_owned();
        }
        let is_std = |name: &str| ["std", "core", "alloc"].contains(&name);
        match self.workspace.definition_path(at) {
            [krate, module, .., name] if is_std(krate) && PRELUDE.contains(&&**module) => {
                name.clone()
            }
            [krate, module, .., name] if is_std(krate) => format!("{module}::{name}"),
            [krate, .., name] => format!("{krate}::{name}"),
            _ => "_".to_owned(),
        }
    }

    pub(super) fn path(&self, path: &Path) -> String {
        let at = self.workspace.resolve(self.subject.with(path.id));
        let arguments = self.arguments(path.args.as_deref());
        if at == self.subject && arguments.is_empty() {
            return "Self".to_owned();
        }
        self.name(at) + &arguments
    }

    pub(super) fn type_(&self, type_: &Type) -> String {
        match type_ {
            Type::ResolvedPath(path) => self.path(path),
            Type::Generic(name) | Type::Primitive(name) => name.clone(),
            Type::DynTrait(object) => {
                let mut traits: Vec<_> =
                    object.traits.iter().map(|it| self.path(&it.trait_)).collect();
                traits.sort();
                format!("dyn {}", join(traits.into_iter().chain(object.lifetime.clone()), " + "))
            }
            Type::ImplTrait(bounds) => format!("impl {}", self.bounds(bounds)),
            Type::FunctionPointer(pointer) => format!("fn{}", self.signature(&pointer.sig)),
            Type::Tuple(types) if types.len() == 1 => format!("({},)", self.types(types)),
            Type::Tuple(types) => format!("({})", self.types(types)),
            Type::Slice(type_) => format!("[{}]", self.type_(type_)),
            Type::Array { type_, len } => format!("[{}; {len}]", self.type_(type_)),
            Type::Pat { type_, .. } => self.type_(type_),
            Type::Infer => "_".to_owned(),
            Type::RawPointer { is_mutable, type_ } => {
                format!("*{} {}", if *is_mutable { "mut" } else { "const" }, self.type_(type_))
            }
            Type::BorrowedRef { lifetime, is_mutable, type_ } => {
                let lifetime = wrap("", lifetime.as_deref().unwrap_or_default(), " ");
                format!("&{lifetime}{}{}", if *is_mutable { "mut " } else { "" }, self.type_(type_))
            }
            Type::QualifiedPath { name, args, self_type, .. } => {
                format!("{}::{name}{}", self.type_(self_type), self.arguments(args.as_deref()))
            }
        }
    }

    fn types<'a>(&self, types: impl IntoIterator<Item = &'a Type>) -> String {
        join(types.into_iter().map(|type_| self.type_(type_)), ", ")
    }

    fn output(&self, output: Option<&Type>) -> String {
        wrap(" -> ", &self.types(output), "")
    }

    fn signature(&self, signature: &FunctionSignature) -> String {
        let inputs = signature.inputs.iter().map(|(name, type_)| {
            format!("{}{}", if name == "self" { "self: " } else { "" }, self.type_(type_))
        });
        format!("({}){}", join(inputs, ", "), self.output(signature.output.as_ref()))
    }

    pub(super) fn function(&self, function: &Function) -> String {
        let prefix = if function.header.is_async { "async " } else { "" };
        let generics = self.generics(&function.generics);
        format!("{prefix}fn{generics}{}", self.signature(&function.sig))
    }

    fn arguments(&self, arguments: Option<&GenericArgs>) -> String {
        match arguments {
            None | Some(GenericArgs::ReturnTypeNotation) => String::new(),
            Some(GenericArgs::Parenthesized { inputs, output }) => {
                format!("({}){}", self.types(inputs), self.output(output.as_ref()))
            }
            Some(GenericArgs::AngleBracketed { args, constraints }) => {
                let args = args.iter().map(|argument| match argument {
                    GenericArg::Lifetime(name) => name.clone(),
                    GenericArg::Type(type_) => self.type_(type_),
                    GenericArg::Const(constant) => constant.expr.clone(),
                    GenericArg::Infer => "_".to_owned(),
                });
                let constraints = constraints.iter().map(|it| match &it.binding {
                    AssocItemConstraintKind::Equality(term) => {
                        format!("{} = {}", it.name, self.term(term))
                    }
                    AssocItemConstraintKind::Constraint(bounds) => {
                        format!("{}: {}", it.name, self.bounds(bounds))
                    }
                });
                wrap("<", &join(args.chain(constraints), ", "), ">")
            }
        }
    }

    fn term(&self, term: &Term) -> String {
        match term {
            Term::Type(type_) => self.type_(type_),
            Term::Constant(constant) => constant.expr.clone(),
        }
    }

    pub(super) fn bounds(&self, bounds: &[GenericBound]) -> String {
        let bound = |bound: &GenericBound| match bound {
            GenericBound::TraitBound { trait_, modifier: TraitBoundModifier::Maybe, .. } => {
                format!("?{}", self.path(trait_))
            }
            GenericBound::TraitBound { trait_, .. } => self.path(trait_),
            GenericBound::Outlives(lifetime) => lifetime.clone(),
            GenericBound::Use(captured) => {
                use PreciseCapturingArg::{Lifetime, Param};
                let names = captured.iter().map(|(Lifetime(name) | Param(name))| name.clone());
                format!("use<{}>", join(names, ", "))
            }
        };
        let mut bounds: Vec<_> = bounds.iter().map(bound).collect();
        bounds.sort();
        bounds.join(" + ")
    }

    /// The parameters and the `where` clause, such as `<T: Clone; T::Item: Send>`.
    pub(super) fn generics(&self, generics: &Generics) -> String {
        let predicate = |predicate: &WherePredicate| match predicate {
            WherePredicate::BoundPredicate { type_, bounds, .. } => {
                format!("{}: {}", self.type_(type_), self.bounds(bounds))
            }
            WherePredicate::LifetimePredicate { lifetime, outlives } => {
                format!("{lifetime}: {}", outlives.join(" + "))
            }
            WherePredicate::EqPredicate { lhs, rhs } => {
                format!("{} = {}", self.type_(lhs), self.term(rhs))
            }
        };
        let mut predicates: Vec<_> = generics.where_predicates.iter().map(predicate).collect();
        predicates.sort();
        let parameters = join(generics.params.iter().filter_map(|it| self.parameter(it)), ", ");
        wrap("<", &(parameters + &wrap("; ", &predicates.join(", "), "")), ">")
    }

    /// Returns `None` for the implicit parameter of an `impl Trait` argument.
    fn parameter(&self, parameter: &GenericParamDef) -> Option<String> {
        let (bounds, default) = match &parameter.kind {
            GenericParamDefKind::Lifetime { outlives } => (outlives.join(" + "), String::new()),
            GenericParamDefKind::Type { is_synthetic: true, .. } => return None,
            GenericParamDefKind::Type { bounds, default, .. } => {
                (self.bounds(bounds), self.types(default))
            }
            GenericParamDefKind::Const { type_, default } => {
                (self.type_(type_), default.clone().unwrap_or_default())
            }
        };
        Some(format!("{}{}{}", parameter.name, wrap(": ", &bounds, ""), wrap(" = ", &default, "")))
    }
}
