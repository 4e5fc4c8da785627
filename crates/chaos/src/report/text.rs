//! The text report of one run.

use crate::{
    findings::{Coverage, Finding},
    plan::Plan,
    report::{Report, TestCounts, Verdict},
};

/// The number of injected faults that a report lists.
const LISTED_FAULT_COUNT_MAX: usize = 30;

/// The line that announces a run.
pub fn heading(plan: &Plan, program: &str) -> String {
    let servers = count(plan.server_count, "server");
    format!("seed {}: {servers} of {program}, {}\n", plan.seed, plan_size(plan))
}

/// The number of a plan's faults, in words.
pub fn plan_size(plan: &Plan) -> String {
    match plan.fault_count() {
        0 => "no faults".to_owned(),
        1 => "1 planned fault".to_owned(),
        count => format!("{count} planned faults and repairs"),
    }
}

/// The outcome, and for a run that is not clean its faults and the command that repeats it.
pub fn text(report: &Report, repeat: &str) -> String {
    let mut lines = Vec::new();
    let is_clean = report.verdict() == Verdict::Clean;
    if !is_clean && !report.faults.is_empty() {
        lines.push("injected faults:".to_owned());
        let listed = report.faults.iter().take(LISTED_FAULT_COUNT_MAX);
        lines.extend(listed.map(|it| format!("{:>9.3} s  {}", it.at.as_secs_f64(), it.text)));
        let omitted = report.faults.len().saturating_sub(LISTED_FAULT_COUNT_MAX);
        lines.extend((omitted > 0).then(|| format!("  and {omitted} more; --json lists all")));
    }
    if let Some(TestCounts { succeeded, failed, unknown, watch_events, leases }) = report.test {
        lines.push(format!(
            "{} operations ({succeeded} succeeded, {failed} failed, {unknown} unknown), \
             {watch_events} watch events, {leases} leases",
            succeeded + failed + unknown
        ));
    }
    lines.extend(report.command.as_ref().map(ToString::to_string));
    lines.extend(report.output_tail().map(|tail| format!("its output ends with:\n{tail}")));
    lines.extend(report.check.as_ref().map(ToString::to_string));
    lines.extend(report.notes.iter().map(|note| format!("note: {note}")));
    lines.extend(coverage_table(report.coverage.iter().map(|it| (it.mistake, coverage(it)))));
    let violations = report.violations.iter();
    lines.extend(violations.map(|it| format!("\nVIOLATION of {}: {}", it.check, it.detail)));
    for is_proven in [true, false] {
        lines.extend(report.findings.iter().filter(|it| it.is_proven == is_proven).map(finding));
    }
    lines.push(match is_clean {
        true if report.faults.is_empty() && report.plan.fault_count() > 0 => format!(
            "untested: no planned fault was injected in {:.1} s{}",
            report.elapsed.as_secs_f64(),
            judged_share(&report.coverage)
        ),
        true => format!(
            "clean: {} faults and repairs injected in {:.1} s{}",
            report.faults.len(),
            report.elapsed.as_secs_f64(),
            judged_share(&report.coverage)
        ),
        false => format!("\nrepeat: {repeat}"),
    });
    lines.join("\n") + "\n"
}

/// States whether a mistake was judged, or else why not and what would help.
pub fn coverage(coverage: &Coverage) -> String {
    let Some(reason) = &coverage.reason else { return "provoked and judged".to_owned() };
    let state = if coverage.is_provoked { "provoked, but not judged" } else { "not provoked" };
    let advice = coverage.flag.as_ref().map(|flag| format!("; try {flag}")).unwrap_or_default();
    format!("{state}: {reason}{advice}")
}

/// A line for each mistake, or one line if all have the same text.
pub fn coverage_table(rows: impl Iterator<Item = (&'static str, String)>) -> Option<String> {
    let rows: Vec<_> = rows.collect();
    let (_, first) = rows.first()?;
    if rows.iter().all(|(_, text)| text == first) {
        return Some(format!("coverage of all mistakes: {first}"));
    }
    let lines = rows.iter().map(|(mistake, text)| format!("\n  {mistake:<22}{text}"));
    Some(format!("coverage:{}", lines.collect::<String>()))
}

fn judged_share(coverage: &[Coverage]) -> String {
    match (coverage.iter().filter(|it| it.is_judged).count(), coverage.len()) {
        (_, 0) => String::new(),
        (judged, all) => format!(", {judged} of {all} mistakes judged"),
    }
}

fn finding(finding: &Finding) -> String {
    let Finding { mistake, summary, fix, guide, .. } = finding;
    let kind = if finding.is_proven { "MISTAKE" } else { "SUSPICIOUS" };
    let requests: String = finding.requests.iter().map(|line| format!("    {line}\n")).collect();
    format!("\n{kind} {mistake}: {summary}\n{requests}  fix: {fix}\n  see: {guide}")
}

/// A number with its noun.
pub fn count(number: u64, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}
