//! Passes connection parameters to the programs and servers that use libpq.

use std::path::Path;

use tokio::process::Command;

use crate::config::{Config, Host};
use crate::tls::SslMode;

impl Config {
    /// A client program such as `pg_dump` with these parameters in its environment, which other users cannot read.
    /// Unlike an argument, `PGDATABASE` is never taken for a connection string.
    pub fn command(&self, program: &Path) -> Command {
        let mut command = Command::new(program);
        command.env_clear().arg("--no-password").kill_on_drop(true);
        command.envs(std::env::var_os("LD_LIBRARY_PATH").map(|path| ("LD_LIBRARY_PATH", path)));
        command.envs(self.parameters().map(|(_, variable, value)| (variable, value)));
        command
    }

    /// A connection string, including the password.
    pub fn conninfo(&self) -> String {
        let pair = |(key, _, value): (_, _, String)| {
            format!("{key}='{}'", value.replace('\\', "\\\\").replace('\'', "\\'"))
        };
        self.parameters().map(pair).collect::<Vec<_>>().join(" ")
    }

    /// The keyword, environment variable and value of each parameter that is set.
    fn parameters(&self) -> impl Iterator<Item = (&'static str, &'static str, String)> {
        let host = match &self.host {
            Host::Tcp(name) => name.clone(),
            Host::Unix(dir) => dir.display().to_string(),
        };
        let mode = match self.tls.mode {
            SslMode::Disable => "disable",
            SslMode::Prefer => "prefer",
            SslMode::Require => "require",
            SslMode::VerifyCa => "verify-ca",
            SslMode::VerifyFull => "verify-full",
        };
        let root = self.tls.root_file.as_ref().filter(|_| self.tls.mode >= SslMode::VerifyCa);
        let all = [
            ("host", "PGHOST", host),
            ("port", "PGPORT", self.port.to_string()),
            ("dbname", "PGDATABASE", self.database.clone()),
            ("user", "PGUSER", self.user.clone()),
            ("password", "PGPASSWORD", self.password.clone().unwrap_or_default()),
            ("options", "PGOPTIONS", self.options_text()),
            (
                "connect_timeout",
                "PGCONNECT_TIMEOUT",
                self.connect_timeout_ms.div_ceil(1000).max(10).to_string(),
            ),
            ("sslmode", "PGSSLMODE", mode.to_owned()),
            (
                "sslrootcert",
                "PGSSLROOTCERT",
                root.map(|file| file.display().to_string()).unwrap_or_default(),
            ),
        ];
        all.into_iter().filter(|(_, _, value)| !value.is_empty())
    }
}
