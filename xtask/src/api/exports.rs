//! Reads rustdoc's JSON files, and resolves references and re-exports between them.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail, ensure};
use rustdoc_types::{
    Crate, FORMAT_VERSION, GenericArg, GenericArgs, Id, Item, ItemEnum, ItemKind, Module, Type,
};

/// Hidden items are listed too, because programs can still use them.
pub(super) const JSON_FLAGS: &str =
    "-Z unstable-options --output-format json --document-hidden-items";

/// A command for a rustdoc that accepts [`JSON_FLAGS`].
pub(super) fn rustdoc() -> Command {
    let mut command = Command::new("rustdoc");
    command.env("RUSTC_BOOTSTRAP", "1");
    command
}

/// An item, as the JSON file of one crate refers to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct ItemRef {
    file: usize,
    id: Id,
}

impl ItemRef {
    /// Another item in the same file.
    pub(super) fn with(self, id: Id) -> Self {
        Self { id, ..self }
    }
}

/// A public path, such as `kvraft_client::proto::mvccpb::KeyValue`.
pub(super) struct Export {
    pub(super) path: String,
    pub(super) target: ItemRef,
    /// Whether the path is a type alias that only renames `target`.
    pub(super) is_alias: bool,
}

pub(super) struct Workspace {
    crates: Vec<Crate>,
    /// Items by the path of their definition, which is how other crates refer to them.
    definitions: HashMap<(Vec<String>, ItemKind), ItemRef>,
}

impl Workspace {
    pub(super) fn read(files: &[PathBuf]) -> Result<Self> {
        let read = |path: &PathBuf| parse(path).with_context(|| path.display().to_string());
        let crates: Vec<_> = files.iter().map(read).collect::<Result<_>>()?;
        let mut definitions = HashMap::new();
        for (file, krate) in crates.iter().enumerate() {
            for (&id, summary) in krate.paths.iter().filter(|(_, it)| it.crate_id == 0) {
                definitions.insert((summary.path.clone(), summary.kind), ItemRef { file, id });
            }
        }
        Ok(Self { crates, definitions })
    }

    /// Returns `None` for private items, and for those of other crates.
    pub(super) fn item(&self, at: ItemRef) -> Option<&Item> {
        self.crates[at.file].index.get(&at.id).filter(|item| item.crate_id == 0)
    }

    /// The crate, modules and name of an item's definition. Empty for a private item.
    pub(super) fn definition_path(&self, at: ItemRef) -> &[String] {
        self.crates[at.file].paths.get(&at.id).map_or(&[], |summary| &summary.path)
    }

    /// Follows a reference to the crate that defines the item, and through renaming type aliases.
    pub(super) fn resolve(&self, at: ItemRef) -> ItemRef {
        let at = self.definition(at);
        self.renamed(at).map_or(at, |target| self.resolve(target))
    }

    fn definition(&self, at: ItemRef) -> ItemRef {
        let summary = self.crates[at.file].paths.get(&at.id);
        let found = summary.and_then(|it| self.definitions.get(&(it.path.clone(), it.kind)));
        found.copied().unwrap_or(at)
    }

    /// Returns `New` for `type Old<T> = New<T>`, if `New` belongs to the workspace.
    fn renamed(&self, at: ItemRef) -> Option<ItemRef> {
        let ItemEnum::TypeAlias(alias) = &self.item(at)?.inner else { return None };
        let Type::ResolvedPath(path) = &alias.type_ else { return None };
        let arguments = match path.args.as_deref() {
            Some(GenericArgs::AngleBracketed { args, .. }) => &args[..],
            _ => &[],
        };
        let names = arguments.iter().map(|argument| match argument {
            GenericArg::Lifetime(name) | GenericArg::Type(Type::Generic(name)) => Some(name),
            _ => None,
        });
        let is_renaming = names.eq(alias.generics.params.iter().map(|it| Some(&it.name)));
        let target = self.definition(at.with(path.id));
        (is_renaming && self.item(target).is_some()).then_some(target)
    }

    /// The public paths of all crates, except those of modules.
    pub(super) fn exports(&self) -> Result<Vec<Export>> {
        let mut exports = Vec::new();
        for (file, krate) in self.crates.iter().enumerate() {
            let root = ItemRef { file, id: krate.root };
            let name = self.item(root).and_then(|item| item.name.clone());
            self.visit(root, name.context("a crate has no name")?, &mut exports)?;
        }
        Ok(exports)
    }

    fn module(&self, at: ItemRef) -> Option<&Module> {
        let ItemEnum::Module(module) = &self.item(at)?.inner else { return None };
        Some(module)
    }

    fn visit(&self, at: ItemRef, path: String, exports: &mut Vec<Export>) -> Result<()> {
        ensure!(path.matches("::").count() < 16, "{path}: a module re-exports its parent");
        let Some(module) = self.module(at) else {
            let target = self.resolve(at);
            exports.push(Export { path, target, is_alias: target != at });
            return Ok(());
        };
        for &id in &module.items {
            let Some(item) = self.item(at.with(id)) else { continue };
            match (&item.inner, &item.name) {
                (ItemEnum::Use(import), _) => {
                    let source = import.id.map(|id| self.definition(at.with(id)));
                    match source {
                        Some(source) if !import.is_glob => {
                            self.visit(source, format!("{path}::{}", import.name), exports)?;
                        }
                        Some(source) if self.module(source).is_some() => {
                            self.visit(source, path.clone(), exports)?;
                        }
                        _ => bail!("{path}: cannot follow {}; re-export by name", import.source),
                    }
                }
                (ItemEnum::Module(module), _) if module.is_stripped => {}
                (_, Some(name)) => self.visit(at.with(id), format!("{path}::{name}"), exports)?,
                (_, None) => {}
            }
        }
        Ok(())
    }
}

fn parse(path: &Path) -> Result<Crate> {
    let text = std::fs::read_to_string(path)?;
    // Check the version first: another format may fail to parse, or parse with another meaning.
    let (_, rest) = text.rsplit_once("\"format_version\":").context("no format version")?;
    let version = rest.split(|letter: char| !letter.is_ascii_digit()).next().unwrap_or_default();
    ensure!(
        version.parse() == Ok(FORMAT_VERSION),
        "rustdoc wrote JSON format {version}, but xtask reads format {FORMAT_VERSION}: use the \
         compiler named by `rust-version` in Cargo.toml, or update rustdoc-types to 0.{version}"
    );
    Ok(serde_json::from_str(&text)?)
}
