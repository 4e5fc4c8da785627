//! Writes a [`ConfigFile`] as TOML.

use serde::Serialize;

use super::{
    ConfigFile, Fallback, MemberEntry, Setting, SettingGroup,
    settings::{LIMITS, Owner},
};

/// The member list as `[[members]]` sections, which must follow all top-level keys.
#[derive(Serialize)]
struct MemberSections<'a> {
    members: &'a [MemberEntry],
}

impl ConfigFile {
    /// Formats a file with every key. Unset keys are comments, so that an older build can read it.
    ///
    /// # Panics
    /// If a path is not UTF-8.
    #[must_use]
    pub fn to_toml(&self) -> String {
        let has_members = !self.members.is_empty();
        let settings = |table| {
            let groups = SettingGroup::all().iter().filter(move |group| group.table == table);
            groups.flat_map(|group| &group.settings)
        };
        let top_level = settings(None).filter(|setting| setting.key != "members" || !has_members);
        let mut text: String = top_level.map(|setting| self.line(setting)).collect();
        text += &format!("\n[{LIMITS}]\n");
        text.extend(settings(Some(LIMITS)).map(|setting| self.line(setting)));
        if has_members {
            let sections = toml::to_string(&MemberSections { members: &self.members });
            text += &format!("\n{}", sections.expect("a member has only text and an id"));
        }
        text
    }

    fn line(&self, setting: &Setting) -> String {
        let Setting { key, value: example, .. } = setting;
        let value = match setting.owner {
            Owner::File => self.value(key),
            Owner::Options => self.options.value(key),
            Owner::Limits => self.limits.value(key),
        };
        let value = value.filter(|value| Some(value) != setting.hidden_default.as_ref());
        match (value, setting.fallback) {
            (Some(value), _) => format!("{key} = {value}\n"),
            (None, Fallback::Unset(effect)) => {
                format!("# {key} = {example}  # an example; default: {effect}\n")
            }
            (None, Fallback::Value | Fallback::Required) => format!("# {key} = {example}\n"),
        }
    }
}
