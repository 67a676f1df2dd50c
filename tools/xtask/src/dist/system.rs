//! The tarball and the Debian package, which install the same files under different prefixes.

use std::{
    env::consts::{ARCH, OS},
    fs,
    path::Path,
};

use anyhow::{Context, Result};

use super::{LICENSES, VERSION, copy, source, tool};
use crate::run::Cargo;

/// The manual, with the pages and deployment files that it links to.
const MANUAL: &[&str] = &[
    "README.md",
    "ARCHITECTURE.md",
    "CHANGELOG.md",
    "CONTRIBUTING.md",
    "SECURITY.md",
    "docs",
    "deploy",
    "clients/go/README.md",
    "clients/node/README.md",
    "clients/python/README.md",
    "proto/vectors/README.md",
];

pub fn tarball(binary: &Path, stage: &Path, out: &Path) -> Result<()> {
    let name = format!("annulus-{VERSION}-{ARCH}-{OS}");
    let dir = stage.join(&name);
    install(binary, &dir, "/usr/local", "site-functions")?;
    normalize_modes(&dir)?;
    // Without directory entries, tar leaves the prefix's own modes and symbolic links alone.
    let files = tool("find").args([&name, "-type", "f"]).dir(stage).read()?;
    write(&stage.join("files"), &files)?;
    tool("tar")
        .args(["--owner=0", "--group=0", "--files-from=files", "-czf"])
        .path(&out.join(format!("{name}.tar.gz")))
        .dir(stage)
        .run()
}

pub fn deb(binary: &Path, stage: &Path, out: &Path) -> Result<()> {
    let root = stage.join("debian/annulus");
    install(binary, &root.join("usr"), "/usr", "vendor-completions")?;
    fs::create_dir_all(root.join("etc/annulus"))?;
    let license = fs::read_to_string(source("LICENSE-MIT"))?;
    write(
        &root.join("usr/share/doc/annulus/copyright"),
        &format!("Annulus is licensed under Apache-2.0 or, at your option, the\n{license}"),
    )?;
    let metadata = root.join("DEBIAN");
    copy("deploy/debian", &["postinst", "prerm", "postrm"], &metadata)?;

    // dpkg-shlibdeps insists on this file, but needs nothing from it.
    write(&stage.join("debian/control"), "")?;
    // A compiler that is no Debian package can put its own libgcc_s first in the loader's path.
    let multiarch: String = tool("dpkg-architecture")
        .arg("-qDEB_HOST_MULTIARCH")
        .read()?;
    let depends = tool("dpkg-shlibdeps")
        .arg(&format!("-l/usr/lib/{}", multiarch.trim()))
        .arg("-O")
        .path(&root.join("usr/bin/annulus"))
        .dir(stage)
        .read()?;
    let architecture = tool("dpkg").arg("--print-architecture").read()?;
    let size = tool("du")
        .args(["-sk", "--apparent-size"])
        .path(&root)
        .read()?;
    let control = fs::read_to_string(source("deploy/debian/control"))?
        .replace("@VERSION@", VERSION)
        .replace("@ARCHITECTURE@", architecture.trim())
        .replace("@SIZE@", size.split('\t').next().unwrap_or_default())
        .replace(
            "@DEPENDS@",
            depends.trim().trim_start_matches("shlibs:Depends="),
        );
    write(&metadata.join("control"), &control)?;
    normalize_modes(&root)?;
    tool("dpkg-deb")
        .args(["--root-owner-group", "-Zgzip", "-z6", "--build"])
        .path(&root)
        .path(out)
        .run()
}

/// Fills `dir` with the files that belong under `prefix`.
fn install(binary: &Path, dir: &Path, prefix: &str, zsh_dir: &str) -> Result<()> {
    tool("install")
        .args(["-D", "--strip"])
        .path(binary)
        .path(&dir.join("bin/annulus"))
        .run()?;

    let generate = || Cargo::program(binary).arg("generate");
    let man = dir.join("share/man/man1");
    generate().arg("man").path(&man).run()?;
    tool("gzip").arg("-9nr").path(&man).run()?;
    for (shell, file) in [
        ("bash", "share/bash-completion/completions/annulus"),
        ("fish", "share/fish/vendor_completions.d/annulus.fish"),
        ("zsh", &format!("share/zsh/{zsh_dir}/_annulus")),
    ] {
        write(
            &dir.join(file),
            &generate().args(["completions", shell]).read()?,
        )?;
    }

    for entry in fs::read_dir(source("deploy/systemd"))? {
        let entry = entry?;
        let file = if entry.file_name() == "sysusers.conf" {
            dir.join("lib/sysusers.d/annulus.conf")
        } else {
            dir.join("lib/systemd/system").join(entry.file_name())
        };
        let text = fs::read_to_string(entry.path())?;
        write(&file, &text.replace("/usr/bin/", &format!("{prefix}/bin/")))?;
    }

    let doc = dir.join("share/doc/annulus");
    copy(".", MANUAL, &doc)?;
    copy(".", &LICENSES, &doc)?;
    copy(
        "deploy",
        &["prometheus", "grafana"],
        &dir.join("share/annulus"),
    )
}

/// Makes the modes independent of the builder's umask.
fn normalize_modes(dir: &Path) -> Result<()> {
    tool("chmod")
        .args(["-R", "u=rwX,go=rX,g-s"])
        .path(dir)
        .run()
}

fn write(file: &Path, text: &str) -> Result<()> {
    file.parent()
        .map_or(Ok(()), fs::create_dir_all)
        .and_then(|()| fs::write(file, text))
        .with_context(|| format!("cannot write {}", file.display()))
}
