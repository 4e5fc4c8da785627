//! Compiles the `.proto` files with `protox`, so that building needs no `protoc`.

use std::{env, error::Error, fs, path::PathBuf};

use protox::prost::Message as _;

const FILES: [&str; 9] = [
    "etcd/kv.proto",
    "etcd/rpc.proto",
    "etcd/auth.proto",
    "etcd/auth_rpc.proto",
    "etcd/lock.proto",
    "etcd/election.proto",
    "kvraft/v1/activity.proto",
    "kvraft/v1/backup.proto",
    "kvraft/v1/session.proto",
];

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed=proto");
    let mut descriptors = protox::compile(FILES, ["proto"])?;
    let out = PathBuf::from(env::var("OUT_DIR")?);
    // A copy of the build directory may share its files with this one, and keeps them as they are.
    for file in fs::read_dir(&out)? {
        fs::remove_file(file?.path())?;
    }
    // A server that lacks a method answers "unimplemented", also one that was written before it.
    tonic_prost_build::configure()
        .bytes(".")
        .generate_default_stubs(true)
        .compile_fds(descriptors.clone())?;
    for file in &mut descriptors.file {
        // Comments: they are in the generated code.
        file.source_code_info = None;
    }
    fs::write(out.join("descriptors.bin"), descriptors.encode_to_vec())?;
    Ok(())
}
