//! Finds a chain from a presented certificate to a trusted CA, and validates it with OpenSSL.
//!
//! OpenSSL tries one chain only and gives up if it is invalid. During a CA rotation, several CAs
//! have the same name or key, so this module enumerates the candidates and submits each in turn.
//!
//! Invariant: one search verifies at most [`CANDIDATES_MAX`] candidate issuers.

use std::collections::VecDeque;

use openssl::{
    error::ErrorStack,
    stack::Stack,
    x509::{
        X509StoreContext, X509VerifyResult,
        store::X509StoreBuilder,
        verify::{X509CheckFlags, X509VerifyFlags, X509VerifyParam},
    },
};
use x509_parser::oid_registry::{OID_X509_EXT_NAME_CONSTRAINTS, OID_X509_EXT_POLICY_CONSTRAINTS};

use crate::tls::{
    certificate::Certificate,
    profile::{self, Purpose},
    rejection::{Reason, Rejection},
    signature::KeyType,
};

/// The maximum number of candidate issuers that one search verifies, as in Go's `crypto/x509`.
const CANDIDATES_MAX: usize = 100;

/// OpenSSL's `X509_V_ERR_*` codes which mean that it picked the wrong issuer or found none:
/// `UNABLE_TO_GET_ISSUER_CERT`, `CERT_SIGNATURE_FAILURE`, `DEPTH_ZERO_SELF_SIGNED_CERT`,
/// `SELF_SIGNED_CERT_IN_CHAIN` and `UNABLE_TO_GET_ISSUER_CERT_LOCALLY`.
const ISSUER_LOOKUP_ERRORS: [i32; 5] = [2, 7, 18, 19, 20];

/// Returns a valid chain, from `leaf` to one of `trusted`.
pub(crate) fn find<'a>(
    leaf: &'a Certificate,
    intermediates: &'a [Certificate],
    trusted: &'a [Certificate],
    purpose: Purpose,
) -> Result<Vec<&'a Certificate>, Rejection> {
    let is_trusted = trusted.iter().any(|ca| ca.der == leaf.der);
    profile::check_leaf(leaf, is_trusted, purpose)?;
    if is_trusted {
        return Ok(vec![leaf]);
    }
    let candidates = trusted.iter().map(|ca| (ca, true));
    let candidates = candidates.chain(intermediates.iter().map(|ca| (ca, false)));
    let mut budget = CANDIDATES_MAX;
    let mut first_rejection = None;
    let mut top = leaf;
    let mut partial_chains = VecDeque::from([vec![leaf]]);
    while let Some(chain) = partial_chains.pop_front() {
        top = chain[chain.len() - 1];
        let issuers = candidates.clone().filter(|(ca, _)| {
            ca.subject == top.issuer && chain.iter().all(|used| used.der != ca.der)
        });
        for (issuer, is_trusted) in issuers.take(budget) {
            budget -= 1;
            // Check the key before the signature, because a peer could send a key that is very
            // expensive to verify with.
            if let Err(predicate) = KeyType::of_certificate(issuer) {
                let rejection = Rejection::in_chain(Reason::Unsupported, leaf, issuer, &predicate);
                first_rejection.get_or_insert(rejection);
                continue;
            }
            if !top.is_signed_by(issuer) {
                continue;
            }
            let longer = [&chain[..], &[issuer]].concat();
            if !is_trusted {
                partial_chains.push_back(longer);
                continue;
            }
            match profile::check_issuers(&longer, purpose).and_then(|()| validate(&longer)) {
                Ok(()) => return Ok(longer),
                Err(rejection) => first_rejection = first_rejection.or(Some(rejection)),
            }
        }
    }
    Err(first_rejection.unwrap_or_else(|| {
        let has_namesake = trusted.iter().any(|ca| ca.subject == top.issuer);
        let note = if has_namesake { " (a trusted CA has that name, but another key)" } else { "" };
        let predicate = format!("is signed by the unknown authority {}{note}", top.quoted_issuer());
        Rejection::in_chain(Reason::UnknownCa, leaf, top, &predicate)
    }))
}

/// Validates a chain with OpenSSL, after its signatures and the rules in `profile` have been
/// checked.
fn validate(chain: &[&Certificate]) -> Result<(), Rejection> {
    let problem = match run_openssl(chain) {
        Ok(None) => return Ok(()),
        // Unlike Go, OpenSSL fails to find a CA that has the same subject as the certificate, or
        // that was renewed with another serial number or key identifier. Accepting the chain is
        // safe if it has no name or policy constraints, since only those remained to be checked.
        Ok(Some(error))
            if ISSUER_LOOKUP_ERRORS.contains(&error.as_raw())
                && !chain.iter().any(|certificate| has_constraints(certificate)) =>
        {
            return Ok(());
        }
        Ok(Some(error)) => error.error_string().to_owned(),
        Err(error) => error.to_string(),
    };
    let predicate = format!("violates the constraints of its CAs ({problem})");
    Err(Rejection::new(Reason::Constraint, chain[0], &predicate))
}

pub(crate) fn has_constraints(certificate: &Certificate) -> bool {
    let constraints = [OID_X509_EXT_NAME_CONSTRAINTS, OID_X509_EXT_POLICY_CONSTRAINTS];
    certificate.fields().extensions().iter().any(|extension| constraints.contains(&extension.oid))
}

/// Returns the validation error, if there is one.
fn run_openssl(chain: &[&Certificate]) -> Result<Option<X509VerifyResult>, ErrorStack> {
    let [leaf, intermediates @ .., anchor] = chain else {
        unreachable!("the search appends an issuer to the leaf")
    };
    let mut parameters = X509VerifyParam::new()?;
    // A trusted CA need not be a root.
    parameters.set_flags(X509VerifyFlags::PARTIAL_CHAIN | X509VerifyFlags::POLICY_CHECK)?;
    // kvraft treats a common name as a user name, not a host, so exempt it from DNS name
    // constraints.
    parameters.set_hostflags(X509CheckFlags::NEVER_CHECK_SUBJECT);
    let mut store = X509StoreBuilder::new()?;
    store.set_param(&parameters)?;
    store.add_cert(anchor.x509.clone())?;
    let mut untrusted = Stack::new()?;
    for certificate in intermediates {
        untrusted.push(certificate.x509.clone())?;
    }
    X509StoreContext::new()?.init(&store.build(), &leaf.x509, &untrusted, |context| {
        Ok(if context.verify_cert()? { None } else { Some(context.error()) })
    })
}
