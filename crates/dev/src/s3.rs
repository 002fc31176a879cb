//! S3-compatible stores. The in-process store keeps buckets in directories, and is as inconvenient as a store may be:
//! it responds slowly, lists one name per page, refuses conditional writes and bulk deletion, and requires checksums as
//! with Object Lock. The other store is moto.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::path::Path;
use std::pin::Pin;
use std::process::Stdio;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use hyper::body::Incoming;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto::Builder;
use s3s::access::S3Access;
use s3s::auth::SimpleAuth;
use s3s::dto::ListObjectsV2Input;
use s3s::service::{S3Service, S3ServiceBuilder};
use s3s::{S3Request, S3Result};
use s3s_fs::FileSystem;
use tokio::net::TcpListener;
use tokio::task::JoinHandle;

use crate::eventually;
use crate::ports::PortBase;

/// The key ID and the secret key that the store accepts.
pub const KEY: (&str, &str) = ("synapsedb-dev", "a secret of the tests");

/// The only session token that belongs to [`KEY`].
const SESSION_TOKEN: &str = "session";

/// The delay of every response.
const LATE: Duration = Duration::from_millis(30);

/// A running store, which is stopped on drop.
pub struct S3 {
    address: SocketAddr,
    faults: Arc<Faults>,
    serving: JoinHandle<()>,
}

/// A fault that is injected into an upload.
#[derive(Clone, Copy)]
pub enum UploadFault {
    /// The upload takes this long.
    Slow(Duration),
    /// The upload is refused permanently.
    Forbidden,
}

#[derive(Default)]
struct Faults {
    /// The number of requests that are still to fail.
    requests: AtomicU32,
    uploads: Mutex<Option<(&'static str, UploadFault)>>,
}

impl Drop for S3 {
    fn drop(&mut self) {
        self.serving.abort();
    }
}

impl S3 {
    /// Starts a store with these buckets below a directory.
    ///
    /// # Errors
    /// The directory or the port cannot be used.
    pub async fn start(root: &Path, buckets: &[&str]) -> Result<Self> {
        for bucket in buckets {
            std::fs::create_dir_all(root.join(bucket))?;
        }
        let files = FileSystem::new(root).map_err(|error| anyhow!("{error:?}"))?;
        let mut builder = S3ServiceBuilder::new(files);
        builder.set_auth(SimpleAuth::from_single(KEY.0, KEY.1));
        builder.set_access(SmallPages);
        let service = builder.build();
        let listener = TcpListener::bind("127.0.0.1:0").await.context("listen")?;
        let (address, faults) = (listener.local_addr()?, Arc::new(Faults::default()));
        let counted = faults.clone();
        let serving = tokio::spawn(async move {
            while let Ok((socket, _)) = listener.accept().await {
                let (service, faults) = (service.clone(), counted.clone());
                tokio::spawn(async move {
                    let answer = hyper::service::service_fn(move |request| {
                        answer(service.clone(), faults.clone(), request)
                    });
                    // A client that has disconnected is not an error.
                    let _ = Builder::new(TokioExecutor::new())
                        .serve_connection(TokioIo::new(socket), answer)
                        .await;
                });
            }
        });
        Ok(Self { address, faults, serving })
    }

    /// The address to which clients connect.
    pub fn endpoint(&self) -> String {
        format!("http://{}", self.address)
    }

    /// Sets the fault of the uploads whose URL contains a string, or removes the fault.
    pub fn set_upload_fault(&self, fault: Option<(&'static str, UploadFault)>) {
        *self.faults.uploads.lock().expect("no holder panics") = fault;
    }

    /// Fails this number of requests with a transient error, as a busy store does.
    pub fn fail(&self, requests: u32) {
        self.faults.requests.store(requests, Ordering::SeqCst);
    }
}

async fn answer(
    service: S3Service,
    faults: Arc<Faults>,
    request: Request<Incoming>,
) -> Result<Response<s3s::Body>, Infallible> {
    let fails = faults
        .requests
        .fetch_update(Ordering::SeqCst, Ordering::SeqCst, |left| left.checked_sub(1));
    tokio::time::sleep(LATE).await;
    let (is_upload, url) = (request.method() == "PUT", request.uri().to_string());
    let fault = || {
        let fault = *faults.uploads.lock().expect("no holder panics");
        fault.filter(|(part, _)| is_upload && url.contains(part)).map(|(_, fault)| fault)
    };
    let started = std::time::Instant::now();
    let is_conditional =
        ["if-match", "if-none-match"].iter().any(|name| request.headers().contains_key(*name));
    let has_checksum = request.headers().contains_key("x-amz-checksum-sha256");
    let has_foreign_token =
        request.headers().get("x-amz-security-token").is_some_and(|token| token != SESSION_TOKEN);
    let status = match fails {
        Ok(_) => StatusCode::SERVICE_UNAVAILABLE,
        Err(_) if matches!(fault(), Some(UploadFault::Forbidden)) => StatusCode::FORBIDDEN,
        Err(_) if is_conditional && request.method() == "PUT" => StatusCode::NOT_IMPLEMENTED,
        Err(_) if url.contains("?delete") => StatusCode::METHOD_NOT_ALLOWED,
        Err(_) if has_foreign_token || is_upload && !has_checksum => StatusCode::BAD_REQUEST,
        Err(_) => match service.call(request.map(s3s::Body::from)).await {
            Ok(answer) => {
                // The body has been read: a client drops a connection that accepts no data at all.
                while matches!(fault(), Some(UploadFault::Slow(duration)) if started.elapsed() < duration)
                {
                    tokio::time::sleep(LATE).await;
                }
                return Ok(answer);
            }
            Err(_) => StatusCode::INTERNAL_SERVER_ERROR,
        },
    };
    let mut refused = Response::new(s3s::Body::empty());
    *refused.status_mut() = status;
    Ok(refused)
}

struct SmallPages;

impl S3Access for SmallPages {
    fn list_objects_v2<'s: 'f, 'r: 'f, 'f>(
        &'s self,
        request: &'r mut S3Request<ListObjectsV2Input>,
    ) -> Pin<Box<dyn Future<Output = S3Result<()>> + Send + 'f>> {
        request.input.max_keys = Some(1);
        Box::pin(async { Ok(()) })
    }
}

/// Serves [`KEY`] on loopback as an instance metadata service would, until the runtime ends. Returns its URL and the
/// number of requests.
///
/// # Errors
/// No port is available.
pub async fn mock_instance_metadata() -> Result<(String, Arc<AtomicU32>)> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let (url, requests) =
        (format!("http://{}", listener.local_addr()?), Arc::new(AtomicU32::new(0)));
    let counter = requests.clone();
    let respond = hyper::service::service_fn(move |request: Request<Incoming>| {
        counter.fetch_add(1, Ordering::SeqCst);
        let credentials = serde_json::json!({
            "AccessKeyId": KEY.0, "SecretAccessKey": KEY.1, "Token": SESSION_TOKEN,
            "Expiration": "2100-01-01T00:00:00Z"
        });
        // The same word serves as the session token and as the name of the role.
        let body = if request.uri().path().ends_with("/mock") {
            credentials.to_string()
        } else {
            "mock".to_owned()
        };
        std::future::ready(Ok::<_, Infallible>(Response::new(body)))
    });
    tokio::spawn(async move {
        while let Ok((socket, _)) = listener.accept().await {
            let builder = Builder::new(TokioExecutor::new());
            tokio::spawn(
                builder.serve_connection(TokioIo::new(socket), respond.clone()).into_owned(),
            );
        }
    });
    Ok((url, requests))
}

/// A running `moto_server`, which is stopped on drop.
pub struct Moto {
    endpoint: String,
    _process: tokio::process::Child,
    _ports: PortBase,
}

impl Moto {
    /// Starts the `moto_server` that `SYNAPSEDB_TEST_MOTO` names, if any, with a bucket.
    ///
    /// # Errors
    /// `moto_server` cannot be run.
    pub async fn start(bucket: &str) -> Result<Option<Self>> {
        let Some(program) = std::env::var_os("SYNAPSEDB_TEST_MOTO") else { return Ok(None) };
        let ports = PortBase::take(1)?;
        let mut command = tokio::process::Command::new(program);
        command
            .args(["-H", "127.0.0.1", "-p", &ports.read().to_string()])
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        let process = command.kill_on_drop(true).spawn().context("run moto_server")?;
        let endpoint = format!("http://127.0.0.1:{}", ports.read());
        eventually("moto has the bucket", Duration::from_secs(300), async || {
            let url = format!("{endpoint}/{bucket}");
            let created = tokio::task::spawn_blocking(move || create_bucket(&url)).await;
            created.map_err(|error| error.to_string())?.map_err(|error| format!("{error:#}"))
        })
        .await;
        Ok(Some(Self { endpoint, _process: process, _ports: ports }))
    }

    /// The address to which clients connect.
    pub fn endpoint(&self) -> &str {
        &self.endpoint
    }
}

fn create_bucket(url: &str) -> Result<()> {
    let client = crate::http::builder().no_proxy().build()?;
    client.put(url).body("").send()?.error_for_status()?;
    Ok(())
}
