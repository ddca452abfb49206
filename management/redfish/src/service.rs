//! The service's root, its description of itself, and sessions.

use serde::Deserialize;
use serde_json::{Value, json};
use weft_api::request::decode_json;
use weft_api::{Authenticator, Remote, SESSION_IDLE, SessionInfo};

use crate::resource::{Reply, Result, SCHEMAS, collection, link, not_found, resource};
use crate::{Call, ROOT};

const SESSIONS: &str = "/redfish/v1/SessionService/Sessions";

/// What the root links to.
const TOP_LEVEL: [&str; 4] = ["Storage", "Chassis", "Fabrics", "SessionService"];

/// Returns the resources that need no credential.
pub(crate) fn public(path: &[&str]) -> Option<Reply> {
    Some(Reply::Resource(match path {
        [] => json!({ "v1": format!("{ROOT}/") }),
        ["v1"] => {
            let mut root = resource(
                "ServiceRoot",
                ROOT,
                "Weft",
                json!({
                    "RedfishVersion": "1.18.0",
                    "Product": "Weft",
                    "Links": { "Sessions": link(SESSIONS) },
                }),
            );
            (root["Id"], root["@odata.id"]) = ("RootService".into(), format!("{ROOT}/").into());
            TOP_LEVEL
                .iter()
                .for_each(|name| root[name] = link(format!("{ROOT}/{name}")));
            root
        }
        ["v1", "odata"] => {
            let entry = |name: &str, path: &str| json!({ "name": name, "kind": "Singleton", "url": format!("{ROOT}/{path}") });
            let entries = [entry("Service", "")]
                .into_iter()
                .chain(TOP_LEVEL.map(|name| entry(name, name)));
            json!({ "@odata.context": format!("{ROOT}/$metadata"), "value": Vec::from_iter(entries) })
        }
        ["v1", "$metadata" | "%24metadata"] => return Some(Reply::Xml(metadata())),
        _ => return None,
    }))
}

/// Returns the CSDL document that names the schemas in use. Its URLs identify them, and the agent never fetches one.
fn metadata() -> String {
    let reference = |schema: &str, version: Option<&str>| {
        let is_swordfish = schema.starts_with("StoragePool") || schema.starts_with("Volume");
        let directory = if is_swordfish { "swordfish/v1" } else { "v1" };
        let alias = if schema == "RedfishExtensions" {
            " Alias=\"Redfish\""
        } else {
            ""
        };
        let mut text =
            format!("<edmx:Reference Uri=\"http://redfish.dmtf.org/schemas/{directory}/{schema}_v1.xml\">");
        text.extend(
            alias
                .is_empty()
                .then(|| format!("<edmx:Include Namespace=\"{schema}\"/>")),
        );
        text.extend(
            version.map(|version| format!("<edmx:Include Namespace=\"{schema}.{version}\"{alias}/>")),
        );
        text + "</edmx:Reference>\n"
    };
    let mut references = reference("RedfishExtensions", Some("v1_0_0"));
    for (schema, version) in SCHEMAS {
        references += &reference(schema, Some(version));
        references
            .extend((!schema.contains("Service")).then(|| reference(&format!("{schema}Collection"), None)));
    }
    format!(
        "<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n\
         <edmx:Edmx xmlns:edmx=\"http://docs.oasis-open.org/odata/ns/edmx\" Version=\"4.0\">\n{references}\
         <edmx:DataServices><Schema xmlns=\"http://docs.oasis-open.org/odata/ns/edm\" Namespace=\"Service\">\
         <EntityContainer Name=\"Service\" Extends=\"ServiceRoot.{}.ServiceContainer\"/>\
         </Schema></edmx:DataServices>\n</edmx:Edmx>\n",
        SCHEMAS[0].1
    )
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct SignIn {
    user_name: String,
    password: String,
}

pub(crate) fn sign_in(authenticator: &Authenticator, from: Option<Remote>, body: &[u8]) -> Result<Reply> {
    let SignIn { user_name, password } = decode_json(body)?;
    let (info, token) = authenticator.sign_in(from, Some(&user_name), &password)?;
    Ok(Reply::Session(session(&info), token))
}

fn session(info: &SessionInfo) -> Value {
    let fields = json!({ "UserName": info.credential, "Password": null });
    resource("Session", &format!("{SESSIONS}/{}", info.id), "Session", fields)
}

pub(crate) fn sessions(call: &Call, method: &str, path: &[&str]) -> Result<Reply> {
    let all = call.authenticator.sessions(&call.caller);
    let found = match (method, path) {
        (_, []) => {
            let fields = json!({ "ServiceEnabled": true, "SessionTimeout": SESSION_IDLE.as_secs(), "Sessions": link(SESSIONS) });
            Some(Reply::Resource(resource(
                "SessionService",
                &format!("{ROOT}/SessionService"),
                "Sessions",
                fields,
            )))
        }
        (_, ["Sessions"]) => Some(collection(
            "Session",
            SESSIONS,
            all.iter().map(|info| format!("{SESSIONS}/{}", info.id)),
        )),
        ("DELETE", ["Sessions", id]) => call
            .authenticator
            .sign_out(&call.caller, id)
            .then_some(Reply::Deleted),
        (_, ["Sessions", id]) => all
            .iter()
            .find(|info| info.id == *id)
            .map(session)
            .map(Reply::Resource),
        _ => None,
    };
    found.ok_or_else(not_found)
}
