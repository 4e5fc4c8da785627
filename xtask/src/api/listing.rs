//! Lists the facts about every exported item, and about every type that is reachable from one.
//!
//! Invariant: a compatible change only adds facts. So the facts that forbid growth, `exhaustive`
//! and `required`, are listed only for exported items.

use std::cell::RefCell;
use std::collections::{HashMap, HashSet};

use anyhow::{Result, bail, ensure};
use rustdoc_types::{
    Attribute, Enum, Id, Impl, Item, ItemEnum, StructKind, Trait, Type, VariantKind,
};

use super::compare::Listing;
use super::exports::{Export, Workspace};
use super::render::{Renderer, join, wrap};

/// Traits that stable programs cannot name, and that change between compiler versions.
const UNSTABLE_TRAITS: [&str; 4] = ["Freeze", "StructuralPartialEq", "TrivialClone", "UnsafeUnpin"];

/// Lists the API of the `promised` crates. An item with several paths is described under the one
/// that `released` uses, so that it can move or be renamed as long as that path remains.
pub(super) fn list(
    workspace: &Workspace,
    promised: &[&str],
    released: &Listing,
) -> Result<Listing> {
    let is_promised = |path: &str| path.split("::").next().is_some_and(|it| promised.contains(&it));
    let mut exports = workspace.exports()?;
    exports.sort_by_cached_key(|Export { path, is_alias, .. }| {
        let is_new = released.find(path, "kind").is_none();
        (is_new, !is_promised(path), *is_alias, path.matches("::").count(), path.clone())
    });
    let own = exports.iter().filter(|export| workspace.item(export.target).is_some());
    let names: HashMap<_, _> = own.rev().map(|export| (export.target, &*export.path)).collect();
    let renderer =
        |subject| Renderer { workspace, names: &names, subject, mentioned: RefCell::default() };

    let mut listing = Listing::default();
    let mut pending = Vec::new();
    for export in exports.iter().filter(|export| is_promised(&export.path)) {
        let name = renderer(export.target).name(export.target);
        let other = if name == export.path { "" } else { &name };
        listing.add(&export.path, "exported", other);
        let item = workspace.item(export.target);
        if !export.is_alias && item.is_some_and(has_constructors) {
            listing.add(&export.path, "importable constructors", "");
        }
        pending.extend(item.map(|_| export.target));
    }
    ensure!(!pending.is_empty(), "rustdoc found no items in {promised:?}");

    let exported: HashSet<_> = pending.iter().copied().collect();
    let mut described = HashSet::new();
    while let Some(at) = pending.pop() {
        let Some(item) = workspace.item(at) else { continue };
        if !described.insert(at) {
            continue;
        }
        let render = renderer(at);
        let name = render.name(at);
        let is_exported = exported.contains(&at);
        Describer { render: &render, name, is_exported, listing: &mut listing }.item(item)?;
        pending.extend(render.mentioned.take());
    }
    Ok(listing)
}

/// Whether the type has variants or a constructor function, which a type alias does not provide.
fn has_constructors(item: &Item) -> bool {
    match &item.inner {
        ItemEnum::Enum(_) => true,
        ItemEnum::Struct(it) => match &it.kind {
            StructKind::Unit => true,
            StructKind::Tuple(fields) => fields.iter().all(Option::is_some),
            StructKind::Plain { .. } => false,
        },
        _ => false,
    }
}

/// Adds the facts about one item to a listing.
struct Describer<'a> {
    render: &'a Renderer<'a>,
    name: String,
    is_exported: bool,
    listing: &'a mut Listing,
}

impl<'a> Describer<'a> {
    fn add(&mut self, key: &str, value: &str) {
        self.listing.add(&self.name, key, value);
    }

    fn items(&self, ids: &[Id]) -> Vec<(&'a str, &'a Item)> {
        let render = self.render;
        let items = ids.iter().filter_map(|id| render.workspace.item(render.subject.with(*id)));
        items.map(|item| (item.name.as_deref().unwrap_or_default(), item)).collect()
    }

    fn is_frozen(&self, item: &Item) -> bool {
        self.is_exported && !item.attrs.contains(&Attribute::NonExhaustive)
    }

    fn item(&mut self, item: &Item) -> Result<()> {
        let render = self.render;
        let (kind, impls) = match &item.inner {
            ItemEnum::Struct(it) => {
                self.fields("", item, &it.kind);
                (format!("struct{}", render.generics(&it.generics)), &it.impls[..])
            }
            ItemEnum::Enum(it) => {
                self.variants(item, it);
                (format!("enum{}", render.generics(&it.generics)), &it.impls[..])
            }
            ItemEnum::Trait(it) => {
                self.trait_items(it);
                let bounds = wrap(": ", &render.bounds(&it.bounds), "");
                (format!("trait{}{bounds}", render.generics(&it.generics)), &it.implementations[..])
            }
            ItemEnum::Function(it) => {
                if it.header.is_const {
                    self.add("const", "");
                }
                (render.function(it), &[][..])
            }
            ItemEnum::TypeAlias(it) => {
                let generics = render.generics(&it.generics);
                (format!("type{generics} = {}", render.type_(&it.type_)), &[][..])
            }
            ItemEnum::Constant { type_, .. } => (format!("const {}", render.type_(type_)), &[][..]),
            ItemEnum::Static(it) => (format!("static {}", render.type_(&it.type_)), &[][..]),
            _ => bail!("{}: add this kind of item to {}", self.name, file!()),
        };
        self.add("kind", &kind);
        let is_trait = matches!(item.inner, ItemEnum::Trait(_));
        for (_, member) in self.items(impls) {
            // An implementation for a type of the same crate is listed with that type, if at all.
            match &member.inner {
                ItemEnum::Impl(it) if !(is_trait && self.is_local(&it.for_)) => self.impl_(it),
                _ => {}
            }
        }
        Ok(())
    }

    fn is_local(&self, type_: &Type) -> bool {
        matches!(type_, Type::ResolvedPath(path) if !self.items(&[path.id]).is_empty())
    }

    /// Lists the fields of a struct, or of the variant with the name `variant`.
    fn fields(&mut self, variant: &str, item: &Item, kind: &StructKind) {
        let (ids, is_complete, shape) = match kind {
            StructKind::Unit => (Vec::new(), true, "unit"),
            StructKind::Tuple(ids) => {
                (ids.iter().flatten().copied().collect(), ids.iter().all(Option::is_some), "tuple")
            }
            StructKind::Plain { fields, has_stripped_fields } => {
                (fields.clone(), !has_stripped_fields, "fields")
            }
        };
        let mut names = Vec::new();
        for (name, field) in self.items(&ids) {
            let ItemEnum::StructField(type_) = &field.inner else { continue };
            self.add(&format!("field {}{name}", wrap("", variant, ".")), &self.render.type_(type_));
            names.push(name);
        }
        if is_complete && self.is_frozen(item) {
            names.sort_unstable();
            let key = format!("exhaustive{}", wrap(" ", variant, ""));
            self.add(&key, &format!("{shape}{}", wrap(" ", &names.join(" "), "")));
        }
    }

    fn variants(&mut self, item: &Item, enum_: &Enum) {
        let variants = self.items(&enum_.variants);
        for (name, member) in &variants {
            let ItemEnum::Variant(variant) = &member.inner else { continue };
            let number = variant.discriminant.as_ref().map_or("", |it| &it.value);
            self.add(&format!("variant {name}"), number);
            let kind = match variant.kind.clone() {
                VariantKind::Plain => StructKind::Unit,
                VariantKind::Tuple(ids) => StructKind::Tuple(ids),
                VariantKind::Struct { fields, has_stripped_fields } => {
                    StructKind::Plain { fields, has_stripped_fields }
                }
            };
            self.fields(name, member, &kind);
        }
        if self.is_frozen(item) {
            // Not sorted, because casts and derived comparisons depend on the order.
            let names = join(variants.iter().map(|(name, _)| (*name).to_owned()), " ");
            self.add("exhaustive", &format!("variants {names}"));
        }
    }

    fn trait_items(&mut self, trait_: &Trait) {
        let mut required = Vec::new();
        for (name, item) in self.items(&trait_.items) {
            self.member(name, item, "");
            let has_default = match &item.inner {
                ItemEnum::Function(function) => function.has_body,
                ItemEnum::AssocConst { value, .. } => value.is_some(),
                _ => false,
            };
            if !has_default {
                required.push(name);
            }
        }
        if self.is_exported {
            self.add("required", &required.join(" "));
        }
        if trait_.is_dyn_compatible {
            self.add("dyn compatible", "");
        }
    }

    /// Lists a method, constant or associated type. `context` describes a generic `impl` block.
    fn member(&mut self, name: &str, item: &Item, context: &str) {
        let render = self.render;
        let (kind, value) = match &item.inner {
            ItemEnum::Function(function) => {
                if function.header.is_const {
                    self.add(&format!("const fn {name}"), "");
                }
                ("fn", render.function(function))
            }
            ItemEnum::AssocConst { type_, .. } => ("const", render.type_(type_)),
            ItemEnum::AssocType { generics, bounds, .. } => {
                ("type", format!("{}({})", render.generics(generics), render.bounds(bounds)))
            }
            _ => return,
        };
        self.add(&format!("{kind} {name}"), &format!("{value}{context}"));
    }

    fn impl_(&mut self, block: &Impl) {
        let is_unstable = |path: &str| UNSTABLE_TRAITS.iter().any(|name| path.ends_with(name));
        let is_unstable = block.trait_.as_ref().is_some_and(|it| is_unstable(&it.path));
        if block.is_negative || block.blanket_impl.is_some() || is_unstable {
            return;
        }
        let render = self.render;
        let target = Some(render.type_(&block.for_)).filter(|target| target != "Self");
        let target = wrap(" for ", &target.unwrap_or_default(), "");
        let generics = render.generics(&block.generics);
        let members = self.items(&block.items);
        let Some(trait_) = &block.trait_ else {
            let context = wrap(" in impl", &(generics + &target), "");
            members.into_iter().for_each(|(name, item)| self.member(name, item, &context));
            return;
        };
        let key = format!("impl {}{target}", render.path(trait_));
        self.add(&key, &generics);
        for (name, item) in members {
            if let ItemEnum::AssocType { type_: Some(type_), .. } = &item.inner {
                self.add(&format!("{key}, type {name}"), &render.type_(type_));
            }
        }
    }
}
