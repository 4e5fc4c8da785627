//! Rejects unsupported services of etcd's API with an error that names them.
//!
//! The library's bare "unimplemented" is easily mistaken for a network or client fault.

use tonic::{
    body::Body,
    codegen::http::{Response, Uri},
    service::Routes,
};

/// Adds a fallback that rejects by name everything that `routes` does not serve.
pub(super) fn reject_by_name(routes: Routes) -> Routes {
    let refuse = |uri: Uri| std::future::ready(refuse(uri.path()));
    routes.into_axum_router().fallback(refuse).into()
}

fn refuse(path: &str) -> Response<Body> {
    let (service, method) = path.trim_start_matches('/').split_once('/').unwrap_or((path, ""));
    let name = service.rsplit('.').next().unwrap_or(service);
    let text = format!("kvraft: the {name} service is not served by this version ({method})");
    tonic::Status::unimplemented(text).into_http()
}
