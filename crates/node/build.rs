//! Sets `cfg(optimized)` in the profiles `release` and `dist`.

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    println!("cargo::rustc-check-cfg=cfg(optimized)");
    // OPT_LEVEL would describe only this crate, which the release profile does not optimize.
    if std::env::var("PROFILE").is_ok_and(|profile| profile == "release") {
        println!("cargo::rustc-cfg=optimized");
    }
}
