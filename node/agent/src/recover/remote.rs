//! An agent, and a drive behind it, as `weft recover` reaches them.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use serde::de::DeserializeOwned;
use tonic::Code;
use tonic::transport::{Channel, Endpoint};
use weft_block::{BlockDevice, BlockError, DeviceInfo, Durability, Io};
use weft_buffer::Bytes;
use weft_proto::grpc::admin::RecoverRequest;
use weft_proto::grpc::admin::admin_client::AdminClient;
use weft_proto::units::{Lba, LbaRange};

use super::Error;
use super::protocol::{LabelReport, Step};

/// Timeout for connecting, and for replies to HTTP/2 pings.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Timeout of a step. The longest reads 1 GiB from a drive.
const STEP_TIMEOUT: Duration = Duration::from_secs(300);

/// The largest reply: a survey has a catalog for each drive.
const REPLY_BYTES_MAX: usize = 256 << 20;

#[derive(Clone)]
pub(super) struct Agent {
    pub(super) address: String,
    client: AdminClient<Channel>,
}

impl Agent {
    /// Connects with the first step, and again after the agent has restarted.
    pub(super) fn new(address: &str, identity: &weft_security::Identity) -> Result<Self, Error> {
        let endpoint = Endpoint::from_shared(format!("http://{address}"))
            .map_err(|_| Error::Refused(format!("`{address}` is not HOST:PORT")))?
            .connect_timeout(CONNECT_TIMEOUT)
            .http2_keep_alive_interval(CONNECT_TIMEOUT)
            .timeout(STEP_TIMEOUT);
        Ok(Self {
            address: address.to_owned(),
            client: AdminClient::new(weft_metadata::transport::connect_lazily(&endpoint, identity))
                .max_decoding_message_size(REPLY_BYTES_MAX),
        })
    }

    pub(super) async fn perform<T: DeserializeOwned>(&self, step: &Step) -> Result<T, Error> {
        Ok(self.exchange(step).await?.0)
    }

    async fn exchange<T: DeserializeOwned>(&self, step: &Step) -> Result<(T, Vec<u8>), Error> {
        let address = &self.address;
        let json = serde_json::to_string(step).expect("a step has only strings and numbers");
        let reply = self
            .client
            .clone()
            .recover(RecoverRequest { json })
            .await
            .map_err(|status| match status.code() {
                _ if let Some(denial) = weft_metadata::transport::denial_in(&status) => {
                    weft_client::Error::not_admitted(address, denial).into()
                }
                Code::Unauthenticated => Error::Refused(format!(
                    "agent {address}: {}; give an administrator's credential, or if it knows none of those, move its \
                     data_dir away and start it again",
                    status.message()
                )),
                Code::FailedPrecondition | Code::PermissionDenied => {
                    Error::Refused(format!("agent {address}: {}", status.message()))
                }
                Code::Unimplemented => Error::Refused(format!(
                    "agent {address} cannot recover; install this release there"
                )),
                _ => Error::Unreachable(format!(
                    "agent {address} is unreachable: {}",
                    weft_metadata::client::reason(&status)
                )),
            });
        let reply = reply?.into_inner();
        let result = serde_json::from_str(&reply.json)
            .map_err(|error| Error::Refused(format!("agent {address} runs another release: {error}")))?;
        Ok((result, reply.data))
    }
}

/// A drive that is read through its agent.
pub(super) struct RemoteDrive {
    pub(super) agent: Agent,
    pub(super) label: LabelReport,
    /// The first error that was not the medium's, after which nothing may be concluded from what was not read.
    pub(super) failure: Rc<RefCell<Option<Error>>>,
}

impl BlockDevice for RemoteDrive {
    fn info(&self) -> DeviceInfo {
        DeviceInfo {
            block_bytes: self.label.block_bytes,
            blocks: self.label.blocks,
            transfer_bytes_max: self.label.transfer_bytes_max,
            volatile_write_cache: false,
            deallocated_reads_zero: false,
        }
    }

    fn read(&self, range: LbaRange) -> Io<Bytes> {
        let step = Step::Read {
            drive: self.label.uuid,
            start: range.start.0,
            count: range.count,
        };
        let (agent, failure) = (self.agent.clone(), Rc::clone(&self.failure));
        Io::running(async move {
            match agent.exchange(&step).await {
                Ok((true, bytes)) => Ok(bytes.into()),
                Ok((false, _)) => Err(BlockError::Unrecovered { start: range.start }),
                Err(error) => {
                    failure.borrow_mut().get_or_insert(error);
                    Err(BlockError::Gone)
                }
            }
        })
    }

    fn write(&self, _: Lba, _: &[Bytes], _: Durability) -> Io<()> {
        Io::ready(Err(BlockError::WriteProtected))
    }

    fn write_zeroes(&self, _: LbaRange, _: bool, _: Durability) -> Io<()> {
        Io::ready(Err(BlockError::WriteProtected))
    }

    fn deallocate(&self, _: Vec<LbaRange>) -> Io<()> {
        Io::ready(Err(BlockError::WriteProtected))
    }

    fn flush(&self) -> Io<()> {
        Io::ready(Ok(()))
    }
}
