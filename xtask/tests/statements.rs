//! Enforces "one step per statement" in every tracked Rust file.

use std::path::Path;
use std::process::Command;

use proc_macro2::{Span, TokenStream, TokenTree};
use syn::parse::Parser;
use syn::punctuated::Punctuated;
use syn::visit::{self, Visit};
use syn::{Block, Expr, ExprAssign, ExprMethodCall, Local, Macro, Pat, Token};

const JOINED_BINDINGS: &str = "one `let` binds several values; write one `let` for each";
const JOINED_ASSIGNMENTS: &str =
    "one statement assigns several values; write one assignment for each, or use `mem::swap`";
const HIDDEN_CONDITION: &str =
    "the predicate ignores its argument; test the condition with `if`, `&&` or an early return";

/// Methods whose predicate is meant to test the value that it receives.
const FILTERS: [&str; 7] =
    ["filter", "is_some_and", "next_if", "pop_back_if", "pop_front_if", "pop_if", "take_if"];

#[derive(Debug, PartialEq)]
struct Violation {
    line: usize,
    message: &'static str,
}

fn find_violations(source: &str) -> syn::Result<Vec<Violation>> {
    let mut checker = Checker::default();
    checker.visit_file(&syn::parse_file(source)?);
    Ok(checker.violations)
}

#[derive(Default)]
struct Checker {
    violations: Vec<Violation>,
}

impl Checker {
    fn report(&mut self, span: Span, message: &'static str) {
        self.violations.push(Violation { line: span.start().line, message });
    }

    /// Checks the parts of a macro's input that parse as statements or as arguments.
    fn check_tokens(&mut self, tokens: TokenStream) {
        let parse_arguments = Punctuated::<Expr, Token![,]>::parse_terminated;
        if let Ok(arguments) = parse_arguments.parse2(tokens.clone()) {
            arguments.iter().for_each(|argument| self.visit_expr(argument));
        } else if let Ok(statements) = Block::parse_within.parse2(tokens.clone()) {
            statements.iter().for_each(|statement| self.visit_stmt(statement));
        } else {
            for token in tokens {
                if let TokenTree::Group(group) = token {
                    self.check_tokens(group.stream());
                }
            }
        }
    }
}

impl Visit<'_> for Checker {
    fn visit_local(&mut self, local: &Local) {
        // A `let … else` tests its values together, which is one step.
        if let Some(init) = &local.init
            && init.diverge.is_none()
            && is_list_pattern(&local.pat)
            && (is_list_literal(&init.expr) || is_default_call(&init.expr))
        {
            self.report(local.let_token.span, JOINED_BINDINGS);
        }
        visit::visit_local(self, local);
    }

    fn visit_expr_assign(&mut self, assignment: &ExprAssign) {
        if is_list_literal(&assignment.left) && is_list_literal(&assignment.right) {
            self.report(assignment.eq_token.span, JOINED_ASSIGNMENTS);
        }
        visit::visit_expr_assign(self, assignment);
    }

    fn visit_expr_method_call(&mut self, call: &ExprMethodCall) {
        if let Some(Expr::Closure(predicate)) = call.args.first()
            && predicate.inputs.iter().all(ignores_value)
            && FILTERS.iter().any(|name| call.method == name)
        {
            self.report(call.method.span(), HIDDEN_CONDITION);
        }
        visit::visit_expr_method_call(self, call);
    }

    fn visit_macro(&mut self, invocation: &Macro) {
        self.check_tokens(invocation.tokens.clone());
    }
}

fn is_list_pattern(pattern: &Pat) -> bool {
    match pattern {
        Pat::Tuple(_) | Pat::Slice(_) => true,
        Pat::Type(typed) => is_list_pattern(&typed.pat),
        _ => false,
    }
}

fn is_list_literal(expression: &Expr) -> bool {
    match expression {
        Expr::Tuple(_) | Expr::Array(_) => true,
        Expr::Reference(reference) => is_list_literal(&reference.expr),
        _ => false,
    }
}

fn is_default_call(expression: &Expr) -> bool {
    let Expr::Call(call) = expression else { return false };
    let Expr::Path(function) = &*call.func else { return false };
    function.path.segments.last().is_some_and(|segment| segment.ident == "default")
}

fn ignores_value(pattern: &Pat) -> bool {
    match pattern {
        Pat::Wild(_) | Pat::Rest(_) => true,
        Pat::Ident(binding) => binding.ident.to_string().starts_with('_'),
        Pat::Reference(reference) => ignores_value(&reference.pat),
        Pat::Tuple(tuple) => tuple.elems.iter().all(ignores_value),
        Pat::Type(typed) => ignores_value(&typed.pat),
        _ => false,
    }
}

#[test]
fn every_statement_does_one_step() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("the workspace");
    let git = ["-c", "safe.directory=*", "ls-files", "*.rs"];
    let listing = Command::new("git").args(git).current_dir(root).output().expect("git runs");
    let listing = String::from_utf8(listing.stdout).expect("names are text");
    assert!(listing.lines().any(|path| path == "xtask/src/main.rs"), "git lists: {listing}");

    let mut report = Vec::new();
    // Git also lists files with an uncommitted deletion.
    for path in listing.lines().filter(|path| root.join(path).exists()) {
        let source = std::fs::read_to_string(root.join(path)).expect(path);
        for Violation { line, message } in find_violations(&source).expect(path) {
            report.push(format!("{path}:{line}: {message}"));
        }
    }
    assert!(report.is_empty(), "{}", report.join("\n"));
}

#[test]
fn joined_steps_and_hidden_conditions_are_rejected() {
    let cases = [
        ("let (a, mut b) = (x, y);", JOINED_BINDINGS),
        ("let (a, b): (u8, u8) = (1, 2);", JOINED_BINDINGS),
        ("let (a, b) = &(x, y);", JOINED_BINDINGS),
        ("let (a, b) = Default::default();", JOINED_BINDINGS),
        ("let [a, b] = [x, y];", JOINED_BINDINGS),
        ("let run = || { let (a, b) = (x, y); };", JOINED_BINDINGS),
        ("select! { () = timer => { let (a, b) = (x, y); } }", JOINED_BINDINGS),
        ("proptest! { fn holds(x in 0..9) { let (a, b) = (x, y); } }", JOINED_BINDINGS),
        ("(self.a, b) = (x, y);", JOINED_ASSIGNMENTS),
        ("match x { _ => (a, b) = (b, a) }", JOINED_ASSIGNMENTS),
        ("x.filter(|_| is_due).map(run);", HIDDEN_CONDITION),
        ("x.filter(move |&_unused| is_due);", HIDDEN_CONDITION),
        ("x.filter(|(_, ..): &Row| is_due);", HIDDEN_CONDITION),
        ("x.take_if(|()| is_due);", HIDDEN_CONDITION),
        ("assert_eq!(x.filter(|_| is_due), None);", HIDDEN_CONDITION),
    ];
    for (statement, message) in cases {
        let found = find_violations(&format!("fn f() {{\n{statement}\n}}")).unwrap();
        assert_eq!(found, [Violation { line: 2, message }], "{statement}");
    }
}

#[test]
fn destructuring_and_real_predicates_are_accepted() {
    let cases = [
        "let (sender, receiver) = channel();",
        "(head, rest) = rest.split_at(1);",
        "let position = (term, index);",
        "position = (term, index);",
        "let (Some(a), Some(b)) = (x, y) else { return };",
        "if let (Some(a), None) = (x, y) {}",
        "match (x, y) { (a, b) => {} }",
        "x.filter(|(_, count)| *count > 0);",
        "x.map_err(|_| Error::Closed);",
        r#"println!("let (a, b) = (x, y);"); // x.filter(|_| is_due)"#,
    ];
    for statement in cases {
        let found = find_violations(&format!("fn f() {{\n{statement}\n}}")).unwrap();
        assert_eq!(found, [], "{statement}");
    }
}
