//! Generates `docs/reference/routes.md`.

use std::collections::BTreeMap;

use octopii::{OctopiiRuntime, testing};
use serde_json::Value;

use super::generated::{check, table};
use crate::monitoring::Port;

const INTRODUCTION: &str = "\
# HTTP routes

Every route under `/v1` needs the header `Authorization: Bearer TOKEN`. If a request fails, the response body is an
[Error](#error). The [guide](../guides/http.md) shows how to use the routes, and [http.md](http.md) has their exact rules
and limits. A node serves its OpenAPI document at `/v1/openapi.json`.

";

const SECTIONS: [(&str, &str); 6] = [
    ("keys", "Keys"),
    ("leases", "Leases and locks"),
    ("files", "Downloads and uploads"),
    ("releases", "Releases"),
    ("calls", "Calls"),
    ("access", "Access"),
];

/// The routes that the OpenAPI document leaves out.
const MONITORING: [(&str, &str); 5] = [
    ("/", "The status page. The page prompts you for a token."),
    (
        "/status.json",
        "The data of the status page. This is the only monitoring route that needs a token.",
    ),
    ("/metrics", "The [metrics](metrics.md) of this node."),
    ("/ready", "200 if the node can serve requests, otherwise 503 with the reason."),
    ("/live", "200 normally, or 503 if Raft has stopped and you need to restart the node."),
];

#[test]
fn reference_page_is_current() {
    let runtime = OctopiiRuntime::new(1);
    let cluster = runtime.block_on(testing::cluster(1, &runtime)).unwrap();
    let port = Port::open(&runtime, &cluster[0]);
    let document: Value =
        serde_json::from_str(&port.request("/v1/openapi.json", Some(&port.token)).2).unwrap();
    let mut routes = Vec::new();
    for (path, methods) in fields(&document["paths"]) {
        let mut methods = Vec::from_iter(fields(methods));
        methods.sort_by_key(|(method, _)| *method == "delete");
        for (method, route) in methods {
            let section =
                SECTIONS.iter().position(|(tag, _)| route["tags"][0] == *tag).expect("a known tag");
            routes.push((section, format!("{} {path}", method.to_uppercase()), route));
        }
    }
    routes.sort_by_key(|(section, ..)| *section);

    let overview = Vec::from_iter(routes.iter().map(|(_, name, route)| {
        let anchor = name.to_lowercase().replace(['/', '{', '}'], "").replace(' ', "-");
        [format!("[`{name}`](#{anchor})"), format!("{}.", prose(&route["summary"]))]
    }));
    let mut page = format!("{INTRODUCTION}{}", table(["route", "purpose"], &overview));
    for group in routes.chunk_by(|a, b| a.0 == b.0) {
        page += &format!("## {}\n\n", SECTIONS[group[0].0].1);
        page.extend(group.iter().map(|(_, name, route)| describe_route(name, route)));
    }
    let monitoring = MONITORING.map(|(path, answer)| {
        assert!([200, 503].contains(&port.request(path, Some(&port.token)).0), "{path}");
        [format!("`GET {path}`"), answer.to_owned()]
    });
    page +=
        &format!("## Monitoring\n\n{}## JSON types\n\n", table(["route", "answer"], &monitoring));
    page.extend(fields(&document["components"]["schemas"]).into_iter().map(describe_type));
    check("routes.md", "the OpenAPI document", &page);
}

fn describe_route(name: &str, route: &Value) -> String {
    let parameters =
        items(&route["parameters"]).iter().filter(|parameter| parameter["in"] != "path");
    let rows = Vec::from_iter(parameters.map(|parameter| {
        let place = if parameter["in"] == "header" { "header " } else { "" };
        let required = if parameter["required"] == true { ", required" } else { "" };
        let meaning = match text(&parameter["name"]) {
            "Idempotency-Key" => "A unique string for [safe retries](http.md#retries)".to_owned(),
            _ => prose(&parameter["description"]).replace('*', "`*`"),
        };
        [
            format!("{place}`{}`", text(&parameter["name"])),
            kind(&parameter["schema"]) + required,
            meaning,
        ]
    }));
    let about = format!("{}. {}", prose(&route["summary"]), prose(&route["description"]));
    let mut page = format!(
        "### `{name}`\n\n{}\n\n{}",
        about.trim(),
        table(["parameter", "type", "meaning"], &rows)
    );
    if route["requestBody"].is_object() {
        page += &format!("- Request body{}\n", content(&route["requestBody"]));
    }
    for (status, response) in
        fields(&route["responses"]).into_iter().filter(|(status, _)| *status != "default")
    {
        page += &format!(
            "- Status {status}. {}{}\n",
            prose(&response["description"]),
            content(response)
        );
    }
    page + "\n"
}

fn content(message: &Value) -> String {
    let forms =
        Vec::from_iter(fields(&message["content"]).into_iter().map(|(media, form)| match media {
            "application/json" => kind(&form["schema"]),
            "application/octet-stream" => "raw bytes".to_owned(),
            "text/event-stream" => "server-sent events".to_owned(),
            _ => format!("`{media}`"),
        }));
    if forms.is_empty() { ".".to_owned() } else { format!(". Content: {}.", forms.join(" or ")) }
}

fn describe_type((name, schema): (&str, &Value)) -> String {
    let mut page = format!("### {name}\n\n");
    if schema["description"].is_string() {
        page += &format!("{}\n\n", prose(&schema["description"]));
    }
    if schema["oneOf"].is_array() {
        page.extend(items(&schema["oneOf"]).iter().map(|choice| format!("- {}\n", kind(choice))));
        page += "\n";
    }
    for part in items(&schema["allOf"]).iter().chain([schema]) {
        if part["$ref"].is_string() {
            page += &format!("The fields of {}, and:\n\n", kind(part));
        }
        let rows = Vec::from_iter(fields(&part["properties"]).into_iter().map(|(field, value)| {
            let optional = if is_required(part, field) { "" } else { ", optional" };
            let meaning =
                items(&value["oneOf"]).iter().chain([value]).map(|it| prose(&it["description"]));
            [format!("`{field}`"), kind(value) + optional, meaning.collect()]
        }));
        page += &table(["field", "type", "meaning"], &rows);
    }
    page
}

/// Describes a schema in a few words.
fn kind(schema: &Value) -> String {
    if let Some((_, name)) = text(&schema["$ref"]).rsplit_once('/') {
        return format!("[{name}](#{})", name.to_lowercase());
    }
    if let Some(choices) = schema["oneOf"].as_array() {
        return Vec::from_iter(choices.iter().map(kind)).join(" or ");
    }
    match &schema["type"] {
        Value::Null => "any JSON".to_owned(),
        Value::Array(names) => Vec::from_iter(names.iter().map(text)).join(" or "),
        name if name == "array" => format!("array of {}", kind(&schema["items"])),
        _ if schema["additionalProperties"].is_object() => {
            format!("object of {}", kind(&schema["additionalProperties"]))
        }
        _ if schema["enum"].is_array() => format!("`{}`", schema["enum"][0]),
        name if name == "object" => {
            let inner = fields(&schema["properties"]).into_iter().map(|(field, value)| {
                format!(
                    "`{field}`{}: {}",
                    if is_required(schema, field) { "" } else { " (optional)" },
                    kind(value)
                )
            });
            format!("{{ {} }}", Vec::from_iter(inner).join(", "))
        }
        name if schema["maximum"].is_number() => {
            format!("{} from {} to {}", text(name), schema["minimum"], schema["maximum"])
        }
        name if schema["maxLength"].is_number() => {
            format!("{} of up to {} bytes", text(name), schema["maxLength"])
        }
        name => text(name).to_owned(),
    }
}

fn is_required(schema: &Value, field: &str) -> bool {
    items(&schema["required"]).iter().any(|name| name == field)
}

/// Sorts the fields, because their order in a `Value` depends on the features of `serde_json`.
fn fields(object: &Value) -> BTreeMap<&str, &Value> {
    object.as_object().into_iter().flatten().map(|(name, value)| (name.as_str(), value)).collect()
}

fn items(array: &Value) -> &[Value] {
    array.as_array().map_or(&[], Vec::as_slice)
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// Joins the lines of a doc comment, because a cell of a table has only one.
fn prose(value: &Value) -> String {
    text(value).replace('\n', " ")
}
