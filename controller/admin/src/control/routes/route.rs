//! One HTTP route: its handler, and what the handler's signature says about its query, body and response.
//!
//! A handler whose types have no schema does not compile, so the description is always complete.

use std::sync::Arc;

use axum::body::{Body, Bytes};
use axum::extract::Path;
use axum::extract::rejection::JsonRejection;
use axum::handler::Handler;
use axum::response::Response;
use axum::routing::{self, MethodRouter};
use axum::{Extension, Json};
use schemars::{JsonSchema, Schema, SchemaGenerator};

use crate::control::error::Error;
use crate::control::listings::QueryParams;
use crate::control::proposals::UnreadJsonBody;
use crate::control::{ControlApi, ControlApiState};

const OCTET_STREAM_CONTENT: OpenApiBodyType = OpenApiBodyType::Other("application/octet-stream");

/// Makes the schema of one type.
pub type JsonSchemaFn = fn(&mut SchemaGenerator) -> Schema;

pub struct AdminHttpRoute {
    /// In lower case, as OpenAPI writes it.
    pub method: &'static str,
    pub path: &'static str,
    pub summary: &'static str,
    pub handler: MethodRouter<Arc<ControlApi>>,
    pub signature: OpenApiHandlerSignature,
}

/// What a handler reads and writes.
pub struct OpenApiHandlerSignature {
    pub query: Option<JsonSchemaFn>,
    pub body: Option<OpenApiBodyType>,
    pub answer: OpenApiBodyType,
}

#[derive(Clone, Copy)]
pub enum OpenApiBodyType {
    Json(JsonSchemaFn),
    /// A media type.
    Other(&'static str),
}

impl AdminHttpRoute {
    /// Names the body's type, for a handler that takes it as bytes or as a map.
    pub fn request_body<T: JsonSchema>(mut self) -> Self {
        self.signature.body = Some(Json::<T>::BODY_CONTENT);
        self
    }
}

macro_rules! methods {
    ($($method:ident),*) => {$(
        pub fn $method<H, T: 'static, A>(path: &'static str, handler: H, summary: &'static str) -> AdminHttpRoute
        where
            H: Handler<T, Arc<ControlApi>> + OpenApiHandler<A>,
        {
            AdminHttpRoute {
                method: stringify!($method),
                path,
                summary,
                handler: routing::$method(handler),
                signature: H::signature(),
            }
        }
    )*};
}

methods!(get, post, put, delete);

/// A handler whose arguments and response can be described in OpenAPI.
pub trait OpenApiHandler<Arguments> {
    fn signature() -> OpenApiHandlerSignature;
}

macro_rules! described {
    ($($argument:ident),*) => {
        impl<H, F, $($argument: OpenApiHandlerArgument),*> OpenApiHandler<($($argument,)*)> for H
        where
            H: FnOnce($($argument),*) -> F,
            F: Future<Output: HandlerResponse>,
        {
            fn signature() -> OpenApiHandlerSignature {
                OpenApiHandlerSignature {
                    query: None$(.or($argument::QUERY_SCHEMA))*,
                    body: None$(.or($argument::REQUEST_BODY_CONTENT))*,
                    answer: <F::Output as HandlerResponse>::BODY_CONTENT,
                }
            }
        }
    };
}

described!();
described!(A);
described!(A, B);
described!(A, B, C);
described!(A, B, C, D);
described!(A, B, C, D, E);

/// What a handler may take.
pub trait OpenApiHandlerArgument {
    const QUERY_SCHEMA: Option<JsonSchemaFn> = None;
    const REQUEST_BODY_CONTENT: Option<OpenApiBodyType> = None;
}

impl OpenApiHandlerArgument for ControlApiState {}
impl<T> OpenApiHandlerArgument for Extension<T> {}
impl<T> OpenApiHandlerArgument for Path<T> {}

impl<T: JsonSchema> OpenApiHandlerArgument for QueryParams<T> {
    const QUERY_SCHEMA: Option<JsonSchemaFn> = Some(T::json_schema);
}

impl<T: JsonSchema> OpenApiHandlerArgument for UnreadJsonBody<T> {
    const REQUEST_BODY_CONTENT: Option<OpenApiBodyType> = Some(Json::<T>::BODY_CONTENT);
}

impl<T: JsonSchema> OpenApiHandlerArgument for Result<Json<T>, JsonRejection> {
    const REQUEST_BODY_CONTENT: Option<OpenApiBodyType> = Some(Json::<T>::BODY_CONTENT);
}

impl OpenApiHandlerArgument for Body {
    const REQUEST_BODY_CONTENT: Option<OpenApiBodyType> = Some(OCTET_STREAM_CONTENT);
}

impl OpenApiHandlerArgument for Bytes {
    const REQUEST_BODY_CONTENT: Option<OpenApiBodyType> = Some(OCTET_STREAM_CONTENT);
}

/// What a handler may return.
pub trait HandlerResponse {
    const BODY_CONTENT: OpenApiBodyType;
}

impl<T: JsonSchema> HandlerResponse for Json<T> {
    const BODY_CONTENT: OpenApiBodyType =
        OpenApiBodyType::Json(SchemaGenerator::subschema_for::<T>);
}

impl<T: HandlerResponse> HandlerResponse for Result<T, Error> {
    const BODY_CONTENT: OpenApiBodyType = T::BODY_CONTENT;
}

impl HandlerResponse for String {
    const BODY_CONTENT: OpenApiBodyType = OpenApiBodyType::Other("text/plain");
}

impl HandlerResponse for Response {
    const BODY_CONTENT: OpenApiBodyType = OCTET_STREAM_CONTENT;
}
