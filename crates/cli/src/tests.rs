//! Checks that the released commands, flags and plan syntax still exist. Unlike `--help`, the
//! parser's definition includes hidden flags and aliases.

mod advice;
#[path = "../tests/support/promises.rs"]
mod promises;

use clap::{Arg, Command, CommandFactory as _};
use kvraft_sim::{ClusterConfig, FaultKind, Plan, Profile, Rule, stage::StageConfig};

use self::promises::{Facts, assert_kept};
use crate::{arguments::Arguments, prompt};

fn argument_name(argument: &Arg) -> String {
    match (argument.get_index(), argument.get_long(), argument.get_short()) {
        (Some(index), ..) => format!("argument {index}"),
        (_, Some(long), _) => format!("--{long}"),
        (_, _, short) => format!("-{}", short.expect("a flag has a name")),
    }
}

/// Adds every spelling of an argument, its environment variable, and its choices.
fn add_argument(command: &str, argument: &Arg, facts: &mut Facts) {
    let name = format!("{command} {}", argument_name(argument));
    let count = argument.get_num_args().expect("the command is built");
    if count.min_values() == 0 {
        facts.insert(name.clone());
    }
    if count.takes_values() {
        facts.insert(format!("{name} VALUE"));
        for value in argument.get_possible_values() {
            facts.extend(value.get_name_and_aliases().map(|value| format!("{name} = {value}")));
        }
    }
    let shorts = argument.get_all_short_aliases().into_iter().flatten().chain(argument.get_short());
    facts.extend(shorts.map(|short| format!("{name} as -{short}")));
    let aliases = argument.get_all_aliases().into_iter().flatten();
    facts.extend(aliases.map(|alias| format!("{name} as --{alias}")));
    facts.extend(argument.get_env().map(|variable| format!("{name} as ${}", variable.display())));
}

fn add_command(name: &str, command: &Command, released: &Facts, facts: &mut Facts) {
    let required = command.get_arguments().filter(|argument| argument.is_required_set());
    let required: Facts = required.map(argument_name).collect();
    // A released command line keeps working if a required argument becomes optional.
    let prefix = format!("{name} requires ");
    let is_kept = |fact: &&String| {
        fact.starts_with(&prefix) && required.iter().all(|it| fact.contains(&format!("{it:?}")))
    };
    facts.extend(released.iter().filter(is_kept).cloned());
    facts.insert(format!("{prefix}{:?}", Vec::from_iter(required)));
    facts.extend(command.get_all_aliases().map(|alias| format!("{name} as {alias}")));
    for argument in command.get_arguments() {
        if !["help", "version"].contains(&argument.get_id().as_str()) {
            add_argument(name, argument, facts);
        }
    }
    for inner in command.get_subcommands().filter(|inner| inner.get_name() != "help") {
        add_command(&format!("{name} {}", inner.get_name()), inner, released, facts);
    }
}

#[test]
fn released_commands_and_flags_exist() {
    assert_kept("commands.txt", |probe, released| {
        let (name, mut command) = match probe {
            "program" => ("kvraft", Arguments::command()),
            "prompt" => (">", prompt::Command::command()),
            _ => panic!("unknown probe {probe}"),
        };
        command.build();
        let mut facts = Facts::new();
        add_command(name, &command, released, &mut facts);
        facts
    });
}

/// Expands each `a|b`, so that a form can gain choices.
fn expand_choices(form: &str) -> Vec<String> {
    let Some(choices) = form.split([' ', '[', ']']).find(|word| word.contains('|')) else {
        return vec![form.to_owned()];
    };
    let forms = choices.split('|').map(|choice| form.replacen(choices, choice, 1));
    forms.flat_map(|form| expand_choices(&form)).collect()
}

#[test]
fn released_plan_syntax_exists() {
    // A plan omits the settings that have their default, so the defaults are promised too.
    let line = |(name, default)| format!("set {name} {default}");
    assert_kept("plans.txt", |probe, _| match probe {
        "forms" => Plan::forms().into_iter().flat_map(expand_choices).collect(),
        "settings" => ClusterConfig::plain().settings().into_iter().map(line).collect(),
        "settings of scripts" => StageConfig::plain().settings().into_iter().map(line).collect(),
        "fault kinds" => FaultKind::ALL.iter().map(|kind| kind.name().to_owned()).collect(),
        "profiles" => Profile::ALL.iter().map(|profile| profile.name().to_owned()).collect(),
        "checks" => Rule::ALL.iter().map(|rule| rule.check().name().to_owned()).collect(),
        _ => panic!("unknown probe {probe}"),
    });
}
