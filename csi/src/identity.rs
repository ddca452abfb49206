//! The identity service.

use tonic::{Request, Response};

use crate::proto::identity_server::Identity;
use crate::proto::{
    BoolValue, CapabilityType, Empty, PluginCapabilities, PluginCapability, PluginInfo, ProbeResponse,
};
use crate::request::Reply;

const CONTROLLER_SERVICE: i32 = 1;
const ONLINE_EXPANSION: i32 = 1;

pub(crate) struct IdentityService {
    pub(crate) name: String,
    pub(crate) version: String,
}

#[tonic::async_trait]
impl Identity for IdentityService {
    async fn get_plugin_info(&self, _: Request<Empty>) -> Reply<PluginInfo> {
        Ok(Response::new(PluginInfo {
            name: self.name.clone(),
            vendor_version: self.version.clone(),
        }))
    }

    /// They are those of the driver as a whole, whichever services this process has.
    async fn get_plugin_capabilities(&self, _: Request<Empty>) -> Reply<PluginCapabilities> {
        let service = PluginCapability {
            service: Some(CapabilityType {
                r#type: CONTROLLER_SERVICE,
            }),
            volume_expansion: None,
        };
        let expansion = PluginCapability {
            service: None,
            volume_expansion: Some(CapabilityType {
                r#type: ONLINE_EXPANSION,
            }),
        };
        Ok(Response::new(PluginCapabilities {
            capabilities: vec![service, expansion],
        }))
    }

    /// It does not depend on the cluster: a restart of the driver would not bring that back.
    async fn probe(&self, _: Request<Empty>) -> Reply<ProbeResponse> {
        Ok(Response::new(ProbeResponse {
            ready: Some(BoolValue { value: true }),
        }))
    }
}
