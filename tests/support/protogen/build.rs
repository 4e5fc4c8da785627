//! Compiles the `.proto` files with `protox`, which needs no `protoc`.

use std::{env, error::Error, fs, path::PathBuf};

use protox::prost::Message as _;

const FOLDER: &str = "../../../crates/proto/proto";

const FILES: [&str; 10] = [
    "etcd/kv.proto",
    "etcd/rpc.proto",
    "etcd/auth.proto",
    "etcd/auth_rpc.proto",
    "etcd/lock.proto",
    "etcd/election.proto",
    "kvraft/v1/activity.proto",
    "kvraft/v1/backup.proto",
    "kvraft/v1/quota.proto",
    "kvraft/v1/session.proto",
];

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed={FOLDER}");
    let mut descriptors = protox::compile(FILES, [FOLDER])?;
    let out = PathBuf::from(env::var("OUT_DIR")?);
    // Delete old outputs instead of overwriting them, because they may be hard-linked into a copy
    // of the build directory.
    for file in fs::read_dir(&out)? {
        fs::remove_file(file?.path())?;
    }
    // With default stubs, a service returns "unimplemented" for any method that it does not define,
    // including methods added later.
    tonic_prost_build::configure()
        .bytes(".")
        .generate_default_stubs(true)
        .compile_fds(descriptors.clone())?;
    for file in &mut descriptors.file {
        // Strip the comments from the embedded descriptors. Only the generated code needs them.
        file.source_code_info = None;
    }
    fs::write(out.join("descriptors.bin"), descriptors.encode_to_vec())?;
    Ok(())
}
