//! Lines from a terminal, with history and completion, or from a script.
//!
//! Every line of a paste is returned separately. A terminal with bracketed paste delivers all lines
//! as one input, which is split here. With other terminals, rustyline reads past the first line,
//! and needs its `buffer-redux` feature to keep the remaining lines.

use std::{
    collections::VecDeque,
    io::{self, BufReader, IsTerminal as _, Stdin},
    path::PathBuf,
    sync::Arc,
};

use anyhow::{Context as _, Result};
use clap::CommandFactory as _;
use kvraft_input::Limit;
use parking_lot::Mutex;
use rustyline::{
    Config, Context, ExternalPrinter, Helper, completion::Completer, error::ReadlineError,
    highlight::Highlighter, hint::Hinter, history::DefaultHistory, validate::Validator,
};
use tokio::task::spawn_blocking;

const SCRIPT_BUFFER_SIZE_BYTES: usize = 64 << 10;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Line {
    /// A line without its terminator.
    Text(String),
    /// Ctrl-C.
    Cancelled,
    /// Ctrl-D, or the end of the script.
    End,
}

/// The prompt's line reader. Reads that may block run on another thread, so that they do not stall
/// the runtime.
pub(super) struct Editor {
    /// `None` only while a line is being read.
    editor: Option<LineEditor>,
    /// Standard input, unless it is a terminal. It bypasses rustyline, which does not limit the
    /// length of a line.
    script: Option<Arc<Mutex<BufReader<Stdin>>>>,
    history: Option<PathBuf>,
    /// Lines that were entered and not returned yet.
    pending: VecDeque<String>,
    printer: Printer,
}

type LineEditor = rustyline::Editor<Completions, DefaultHistory>;

/// Prints above the line that is being typed, if the terminal supports that.
#[derive(Clone, Default)]
pub(super) struct Printer(Arc<Mutex<Option<Box<dyn ExternalPrinter + Send>>>>);

impl Printer {
    pub(super) fn print(&self, line: String) {
        if let Some(printer) = &mut *self.0.lock() {
            // Ignore errors: if the terminal is closed, the next read reports it.
            let _gone = printer.print(line);
        }
    }
}

impl Editor {
    pub(super) fn new(history: Option<PathBuf>) -> Result<Self> {
        let printer = Printer::default();
        let mut editor = line_editor(DefaultHistory::new(), &printer)?;
        if let Some(path) = &history {
            // Ignore errors: the file does not exist on the first run.
            let _missing = editor.load_history(path);
        }
        let buffered = || BufReader::with_capacity(SCRIPT_BUFFER_SIZE_BYTES, io::stdin());
        let script = (!io::stdin().is_terminal()).then(|| Arc::new(Mutex::new(buffered())));
        Ok(Self { editor: Some(editor), script, history, pending: VecDeque::new(), printer })
    }

    pub(super) fn printer(&self) -> Printer {
        self.printer.clone()
    }

    /// Reads the next line. `limit` applies to a script.
    pub(super) async fn read(&mut self, prompt: &'static str, limit: Limit) -> Result<Line> {
        if let Some(line) = self.pending.pop_front() {
            // Echo the pasted line, to show which command the following output belongs to.
            println!("{prompt}{line}");
            return Ok(Line::Text(line));
        }
        if let Some(script) = self.script.clone() {
            let is_buffered = script.lock().buffer().contains(&b'\n');
            let read = move || limit.read_complete_line(&mut *script.lock());
            let line = if is_buffered { read() } else { spawn_blocking(read).await? };
            return Ok(line?.map_or(Line::End, Line::Text));
        }
        let mut editor = self.editor.take().context("the previous read was cancelled")?;
        let (editor, input) = spawn_blocking(move || {
            let input = editor.readline(prompt);
            (editor, input)
        })
        .await?;
        let editor = self.editor.insert(editor);
        let input = match input {
            Ok(input) => input,
            Err(ReadlineError::Interrupted) => return Ok(Line::Cancelled),
            Err(ReadlineError::Eof) => return Ok(Line::End),
            Err(error) => return Err(error.into()),
        };
        for line in input.split('\n') {
            editor.add_history_entry(line).context("updating the history")?;
            self.pending.push_back(line.to_owned());
        }
        Ok(Line::Text(self.pending.pop_front().unwrap_or_default()))
    }

    /// Puts `line` back, so that the next read returns it.
    pub(super) fn unread(&mut self, line: String) {
        self.pending.push_front(line);
    }

    /// Discards the rest of a paste after Ctrl-C.
    pub(super) fn discard_pending(&mut self) -> Result<()> {
        self.pending.clear();
        // Recreate the editor, keeping its history: rustyline has no other way to discard its
        // read-ahead buffer.
        let history = self.editor.take().map(|mut old| std::mem::take(old.history_mut()));
        self.editor = Some(line_editor(history.unwrap_or_default(), &self.printer)?);
        Ok(())
    }
}

/// Creates an editor, and attaches `printer` to it.
fn line_editor(history: DefaultHistory, printer: &Printer) -> Result<LineEditor> {
    let editor = LineEditor::with_history(Config::default(), history);
    let mut editor = editor.context("setting up the prompt")?;
    editor.set_helper(Some(Completions::default()));
    let external = editor.create_external_printer().ok();
    *printer.0.lock() = external.map(|external| Box::new(external) as _);
    Ok(editor)
}

impl Drop for Editor {
    fn drop(&mut self) {
        if let (Some(editor), Some(path)) = (&mut self.editor, &self.history) {
            // Failing to save the history is not worth an error.
            let _unwritable = editor.save_history(path);
        }
    }
}

/// Completes commands and their options.
pub(super) struct Completions {
    commands: Vec<(String, Vec<String>)>,
}

impl Default for Completions {
    fn default() -> Self {
        let command = super::Command::command();
        let options = |command: &clap::Command| {
            command
                .get_arguments()
                .filter_map(|arg| Some(format!("--{}", arg.get_long()?)))
                .collect()
        };
        let mut commands: Vec<_> = command
            .get_subcommands()
            .map(|command| (command.get_name().to_owned(), options(command)))
            .collect();
        commands.push(("help".to_owned(), Vec::new()));
        Self { commands }
    }
}

impl Completions {
    /// Returns the start of the last word in `line`, and its completions.
    pub(super) fn of(&self, line: &str) -> (usize, Vec<String>) {
        let start = line.trim_end_matches(|it: char| !it.is_whitespace()).len();
        let (before, word) = line.split_at(start);
        let mut found: Vec<String> = match before.split_whitespace().next() {
            None | Some("help") => self.commands.iter().map(|(name, _)| name.clone()).collect(),
            Some(command) => {
                let of_command = self.commands.iter().find(|(name, _)| name == command);
                of_command.map(|(_, options)| options.clone()).unwrap_or_default()
            }
        };
        // Do not suggest options for an empty word: after a command name, the user usually types a
        // key.
        found.retain(|candidate| candidate.starts_with(word) && (start == 0 || !word.is_empty()));
        // Append a space, ready for the next word.
        found.iter_mut().for_each(|candidate| candidate.push(' '));
        (start, found)
    }
}

impl Completer for Completions {
    type Candidate = String;

    fn complete(
        &self,
        line: &str,
        position: usize,
        _: &Context<'_>,
    ) -> rustyline::Result<(usize, Vec<String>)> {
        Ok(self.of(&line[..position]))
    }
}

impl Hinter for Completions {
    type Hint = String;
}

impl Highlighter for Completions {}
impl Validator for Completions {}
impl Helper for Completions {}
