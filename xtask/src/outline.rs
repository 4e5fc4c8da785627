//! Lists the functions and modules of a Rust file. Macros are not expanded.

use std::ops::{Range, RangeInclusive};

use syn::spanned::Spanned;
use syn::visit::{self, Visit};
use syn::{Attribute, Block, Signature, Type};

#[derive(Default)]
pub(crate) struct Outline {
    /// The functions that have a body, in the file's order.
    pub(crate) functions: Vec<Function>,
    /// The modules that have their own files, except those under `#[cfg(test)]`.
    pub(crate) modules: Vec<String>,
    scope: Scope,
}

pub(crate) struct Function {
    /// `name`, or `Type::name`.
    pub(crate) name: String,
    /// The lines of the signature and the body, counted from 1.
    pub(crate) lines: RangeInclusive<usize>,
    /// The bytes of the signature, without the visibility.
    pub(crate) signature: Range<usize>,
    /// The bytes of the body, with its braces.
    pub(crate) block: Range<usize>,
    pub(crate) is_const: bool,
    pub(crate) returns_impl_trait: bool,
    /// Whether another function contains this one.
    pub(crate) is_nested: bool,
    /// Whether the function or an enclosing item exists only for tests or fuzzing.
    pub(crate) is_test_only: bool,
}

/// The properties that an item inherits from those around it.
#[derive(Clone, Default)]
struct Scope {
    /// The enclosing trait, or the type of the enclosing `impl`.
    owner: Option<String>,
    is_in_function: bool,
    is_test_only: bool,
}

impl Outline {
    pub(crate) fn parse(text: &str) -> syn::Result<Self> {
        let mut outline = Self::default();
        outline.visit_file(&syn::parse_str(text)?);
        Ok(outline)
    }

    /// Runs `visit` in the scope of an item, and then restores the outer scope.
    fn within(&mut self, attributes: &[Attribute], visit: impl FnOnce(&mut Self)) {
        let outer = self.scope.clone();
        self.scope.is_test_only |= attributes.iter().any(is_cfg_test);
        visit(self);
        self.scope = outer;
    }

    fn add(&mut self, signature: &Signature, block: &Block) {
        let name = match &self.scope.owner {
            Some(owner) => format!("{owner}::{}", signature.ident),
            None => signature.ident.to_string(),
        };
        let mut search = ImplTraitSearch { is_found: false };
        search.visit_return_type(&signature.output);
        let span: proc_macro2::Span = signature.span();
        self.functions.push(Function {
            name,
            lines: span.start().line..=block.brace_token.span.close().end().line,
            signature: span.byte_range(),
            block: block.brace_token.span.join().byte_range(),
            is_const: signature.constness.is_some(),
            returns_impl_trait: search.is_found,
            is_nested: self.scope.is_in_function,
            is_test_only: self.scope.is_test_only,
        });
        self.scope.is_in_function = true;
        self.visit_block(block);
    }
}

impl Visit<'_> for Outline {
    fn visit_item_mod(&mut self, item: &syn::ItemMod) {
        self.within(&item.attrs, |outline| {
            if item.content.is_none() && !outline.scope.is_test_only {
                outline.modules.push(item.ident.to_string());
            }
            visit::visit_item_mod(outline, item);
        });
    }

    fn visit_item_macro(&mut self, item: &syn::ItemMacro) {
        if item.mac.path.segments.last().is_some_and(|it| it.ident == "cfg_if") {
            let text = item.mac.tokens.to_string();
            let names = text.split(" mod ").skip(1).filter_map(|rest| rest.split(' ').next());
            self.modules.extend(names.map(str::to_owned));
        }
    }

    fn visit_item_impl(&mut self, item: &syn::ItemImpl) {
        self.within(&item.attrs, |outline| {
            outline.scope.owner = type_name(&item.self_ty);
            visit::visit_item_impl(outline, item);
        });
    }

    fn visit_item_trait(&mut self, item: &syn::ItemTrait) {
        self.within(&item.attrs, |outline| {
            outline.scope.owner = Some(item.ident.to_string());
            visit::visit_item_trait(outline, item);
        });
    }

    fn visit_item_fn(&mut self, item: &syn::ItemFn) {
        self.within(&item.attrs, |outline| outline.add(&item.sig, &item.block));
    }

    fn visit_impl_item_fn(&mut self, item: &syn::ImplItemFn) {
        self.within(&item.attrs, |outline| outline.add(&item.sig, &item.block));
    }

    fn visit_trait_item_fn(&mut self, item: &syn::TraitItemFn) {
        if let Some(block) = &item.default {
            self.within(&item.attrs, |outline| outline.add(&item.sig, block));
        }
    }
}

struct ImplTraitSearch {
    is_found: bool,
}

impl Visit<'_> for ImplTraitSearch {
    fn visit_type_impl_trait(&mut self, _: &syn::TypeImplTrait) {
        self.is_found = true;
    }
}

fn is_cfg_test(attribute: &Attribute) -> bool {
    let syn::Meta::List(list) = &attribute.meta else { return false };
    let condition = list.tokens.to_string().replace(' ', "");
    list.path.is_ident("cfg") && matches!(&*condition, "test" | "fuzzing" | "any(test,fuzzing)")
}

/// A type's name, without its path and arguments.
fn type_name(type_: &Type) -> Option<String> {
    match type_ {
        Type::Path(named) => Some(named.path.segments.last()?.ident.to_string()),
        Type::Reference(reference) => type_name(&reference.elem),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::Outline;

    #[test]
    fn code_in_a_string_neither_ends_nor_starts_a_function() {
        let block = "{\n    \"§\n}\nfn quoted() {\n\";\n}";
        let text = format!("// §\nfn real() {block}\n");
        let functions = Outline::parse(&text).unwrap().functions;
        let blocks: Vec<_> = functions.into_iter().map(|it| &text[it.block]).collect();
        assert_eq!(blocks, [block]);
    }
}
