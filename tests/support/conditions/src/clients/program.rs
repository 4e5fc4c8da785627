//! Runs a client's program, and records the lines in both directions.

use std::{fmt::Write as _, fs, fs::File, path::Path, process::Stdio, sync::Arc};

use anyhow::{Context as _, Result, bail};
use parking_lot::Mutex;
use tokio::{
    io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader},
    process::{Child, Command},
    time::Instant,
};

use super::{cell::Transcript, rows::Row};

pub(super) struct Program {
    pub(super) row: Row,
    child: Child,
    start: Instant,
    transcript: Arc<Mutex<Transcript>>,
}

impl Program {
    pub(super) fn start(row: Row, command_line: &[String], directory: &Path) -> Result<Self> {
        let (program, arguments) = command_line.split_first().context("the command is empty")?;
        let mut command = Command::new(program);
        command.args(arguments).stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true);
        command.stderr(File::create(directory.join(format!("{row}.log")))?);
        let mut child = command.spawn().with_context(|| format!("cannot start {program}"))?;
        let mut lines = BufReader::new(child.stdout.take().expect("stdout is piped")).lines();
        let start = Instant::now();
        let transcript = Arc::<Mutex<Transcript>>::default();
        let shared = Arc::clone(&transcript);
        tokio::spawn(async move {
            while let Ok(Some(line)) = lines.next_line().await {
                shared.lock().push((start.elapsed(), line));
            }
        });
        Ok(Self { row, child, start, transcript })
    }

    pub(super) async fn send(&mut self, line: String) -> Result<()> {
        let bytes = format!("{line}\n").into_bytes();
        self.note(line);
        let input = self.child.stdin.as_mut().expect("stdin is piped");
        input.write_all(&bytes).await.with_context(|| format!("{} has exited", self.row))
    }

    /// Adds a line to the transcript only.
    pub(super) fn note(&self, line: String) {
        self.transcript.lock().push((self.start.elapsed(), line));
    }

    pub(super) fn has_printed(&self, expected: &str) -> bool {
        self.transcript.lock().iter().any(|(_, line)| line == expected)
    }

    pub(super) fn transcript(&self) -> Transcript {
        self.transcript.lock().clone()
    }

    pub(super) fn check_running(&mut self) -> Result<()> {
        match self.child.try_wait()? {
            Some(status) => bail!("{} has exited ({status})", self.row),
            None => Ok(()),
        }
    }

    pub(super) fn save_transcript(&self, directory: &Path) -> Result<()> {
        let mut text = String::new();
        for (time, line) in self.transcript() {
            writeln!(text, "{:.3} {line}", time.as_secs_f64())?;
        }
        Ok(fs::write(directory.join(format!("{}.txt", self.row)), text)?)
    }
}
