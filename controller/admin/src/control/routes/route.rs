//! One route: its handler, and what the handler's signature says about its query, body and answer.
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
use crate::control::listings::Asked;
use crate::control::orders::JsonBody;
use crate::control::{Control, Shared};

const BYTES: Content = Content::Other("application/octet-stream");

/// Makes the schema of one type.
pub type MakeSchema = fn(&mut SchemaGenerator) -> Schema;

pub struct Route {
    /// In lower case, as OpenAPI writes it.
    pub method: &'static str,
    pub path: &'static str,
    pub summary: &'static str,
    pub handler: MethodRouter<Arc<Control>>,
    pub signature: Signature,
}

/// What a handler reads and writes.
pub struct Signature {
    pub query: Option<MakeSchema>,
    pub body: Option<Content>,
    pub answer: Content,
}

#[derive(Clone, Copy)]
pub enum Content {
    Json(MakeSchema),
    /// A media type.
    Other(&'static str),
}

impl Route {
    /// Names the body's type, for a handler that takes it as bytes or as a map.
    pub fn reads<T: JsonSchema>(mut self) -> Self {
        self.signature.body = Some(Json::<T>::CONTENT);
        self
    }
}

macro_rules! methods {
    ($($method:ident),*) => {$(
        pub fn $method<H, T: 'static, A>(path: &'static str, handler: H, summary: &'static str) -> Route
        where
            H: Handler<T, Arc<Control>> + Described<A>,
        {
            Route {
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

/// A handler whose arguments and answer can be described.
pub trait Described<Arguments> {
    fn signature() -> Signature;
}

macro_rules! described {
    ($($argument:ident),*) => {
        impl<H, F, $($argument: Argument),*> Described<($($argument,)*)> for H
        where
            H: FnOnce($($argument),*) -> F,
            F: Future<Output: Answer>,
        {
            fn signature() -> Signature {
                Signature {
                    query: None$(.or($argument::QUERY))*,
                    body: None$(.or($argument::BODY))*,
                    answer: <F::Output as Answer>::CONTENT,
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

/// What a handler may take.
pub trait Argument {
    const QUERY: Option<MakeSchema> = None;
    const BODY: Option<Content> = None;
}

impl Argument for Shared {}
impl<T> Argument for Extension<T> {}
impl<T> Argument for Path<T> {}

impl<T: JsonSchema> Argument for Asked<T> {
    const QUERY: Option<MakeSchema> = Some(T::json_schema);
}

impl<T: JsonSchema> Argument for JsonBody<T> {
    const BODY: Option<Content> = Some(Json::<T>::CONTENT);
}

impl<T: JsonSchema> Argument for Result<Json<T>, JsonRejection> {
    const BODY: Option<Content> = Some(Json::<T>::CONTENT);
}

impl Argument for Body {
    const BODY: Option<Content> = Some(BYTES);
}

impl Argument for Bytes {
    const BODY: Option<Content> = Some(BYTES);
}

/// What a handler may return.
pub trait Answer {
    const CONTENT: Content;
}

impl<T: JsonSchema> Answer for Json<T> {
    const CONTENT: Content = Content::Json(SchemaGenerator::subschema_for::<T>);
}

impl<T: Answer> Answer for Result<T, Error> {
    const CONTENT: Content = T::CONTENT;
}

impl Answer for String {
    const CONTENT: Content = Content::Other("text/plain");
}

impl Answer for Response {
    const CONTENT: Content = BYTES;
}
