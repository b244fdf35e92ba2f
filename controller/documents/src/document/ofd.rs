//! Reads OFD (GB/T 33190), China's format for official documents and invoices: a ZIP archive of XML pages.
//!
//! Like a PDF page, an OFD page has only characters and lines at positions. `recorder` and `text` record them, and the
//! PDF reader's layout analysis makes paragraphs and tables of them. Signatures and their stamps are not read.

mod recorder;
mod text;

use std::collections::HashMap;

use roxmltree::{Document, Node};

use super::outline::ParsedBlock;
use super::package::{XmlNodeExt, ZipPackage, parse};
use super::pdf::{PageLayoutCollector, RecordedPageContent};
use super::warnings::{WarningCollector, WarningKind};
use super::{Error, ScannedPagePolicy, damaged};
use crate::document::pdf::kurbo::{Affine, Rect};
use recorder::OfdPageRecorder;

/// The entry that lists the documents of a file.
pub(super) const OFD_ROOT_PATH: &str = "ofd.xml";

/// OFD measures in millimetres, and the layout in points.
const POINTS_PER_MM: f64 = 72.0 / 25.4;

/// For pages that state no size.
const A4_PAGE_MM: Rect = Rect::new(0.0, 0.0, 210.0, 297.0);

/// An XML file of the archive.
struct OfdPart {
    path: String,
    xml: String,
}

/// One of the documents of a file.
struct OfdDocument<'a, 'file> {
    package: &'a ZipPackage<'file>,
    part: &'a OfdPart,
    default_page_area: Rect,
    /// Fonts, shared drawing parameters, and groups of objects, by their ids.
    resources: HashMap<&'a str, Node<'a, 'a>>,
    /// The paths of template pages by their ids, and of annotations by the ids of their pages.
    templates: HashMap<&'a str, String>,
    annotations: HashMap<String, Vec<String>>,
}

pub(super) fn read(
    file: &[u8],
    warnings: &mut WarningCollector,
) -> Result<Vec<ParsedBlock>, Error> {
    let package = ZipPackage::open(file)?;
    if package.has_part("encryptions.xml") {
        return Err(Error::Password("OFD file"));
    }
    let root = OfdPart::open(&package, OFD_ROOT_PATH.to_owned())?;
    let mut pages = PageLayoutCollector::default();
    let mut page_number = 0;
    for body in root.parse_tree()?.root_element().children_named("DocBody") {
        let location = body.child("DocRoot").and_then(|path| path.text());
        let part = root.open_linked(&package, location.unwrap_or(""))?;
        let tree = part.parse_tree()?;
        let document = tree.root_element();
        let common = document.child("CommonData").unwrap_or(document);
        let lists = part.resource_lists(&package, common)?;
        let lists = lists
            .iter()
            .map(OfdPart::parse_tree)
            .collect::<Result<Vec<_>, _>>()?;
        let template = |node| {
            Some((
                XmlNodeExt::attr(node, "ID")?,
                part.resolve_location(&package, XmlNodeExt::attr(node, "BaseLoc")?),
            ))
        };
        let body = OfdDocument {
            package: &package,
            part: &part,
            default_page_area: physical_box(common, "PageArea").unwrap_or(A4_PAGE_MM),
            resources: resources_by_id(&lists).collect(),
            templates: common
                .children_named("TemplatePage")
                .filter_map(template)
                .collect(),
            annotations: annotation_paths(&package, &part, document)?,
        };

        warnings.page = None;
        count_attachments(&package, &part, document, warnings)?;
        for entry in document
            .children_named("Pages")
            .flat_map(|list| list.children_named("Page"))
        {
            page_number += 1;
            warnings.page = Some(page_number);
            pages.push(
                body.draw_page(entry, warnings)?,
                ScannedPagePolicy::Omit,
                // Its pictures are not decoded.
                |_| false,
                warnings,
            );
        }
    }
    pages.finish(warnings)
}

impl OfdDocument<'_, '_> {
    fn draw_page(
        &self,
        entry: Node<'_, '_>,
        warnings: &mut WarningCollector,
    ) -> Result<RecordedPageContent, Error> {
        let part = self
            .part
            .open_linked(self.package, entry.attr("BaseLoc").unwrap_or(""))?;
        let tree = part.parse_tree()?;
        let page = tree.root_element();
        let lists = part.resource_lists(self.package, page)?;
        let lists = lists
            .iter()
            .map(OfdPart::parse_tree)
            .collect::<Result<Vec<_>, _>>()?;
        let page_resources: HashMap<_, _> = resources_by_id(&lists).collect();

        let area = physical_box(page, "Area").unwrap_or(self.default_page_area);
        let mut recorder = OfdPageRecorder::new(
            area.size() * POINTS_PER_MM,
            [&page_resources, &self.resources],
            warnings,
        );
        let transform = Affine::scale(POINTS_PER_MM);
        for template in page.children_named("Template") {
            let path = self
                .templates
                .get(template.attr("TemplateID").unwrap_or(""));
            match path.filter(|path| self.package.has_part(path)) {
                Some(path) => recorder.draw(
                    parse(&self.package.read_xml(path)?)?.root_element(),
                    transform,
                )?,
                None => recorder.warnings.add_page(WarningKind::DamagedPages),
            }
        }
        recorder.draw(page, transform)?;
        let annotations = self.annotations.get(entry.attr("ID").unwrap_or(""));
        for path in annotations.into_iter().flatten() {
            recorder.draw(
                parse(&self.package.read_xml(path)?)?.root_element(),
                transform,
            )?;
        }
        Ok(recorder.finish())
    }
}

impl OfdPart {
    fn open(package: &ZipPackage<'_>, path: String) -> Result<Self, Error> {
        if !package.has_part(&path) {
            return Err(damaged("OFD", "one of its parts is missing"));
        }
        let xml = package.read_xml(&path)?;
        Ok(Self { path, xml })
    }

    fn parse_tree(&self) -> Result<Document<'_>, Error> {
        parse(&self.xml)
    }

    fn open_linked(&self, package: &ZipPackage<'_>, location: &str) -> Result<Self, Error> {
        Self::open(package, self.resolve_location(package, location))
    }

    /// Resolves a location relative to this part. Some programs omit the leading slash of an absolute one.
    fn resolve_location(&self, package: &ZipPackage<'_>, location: &str) -> String {
        let folder = self.path.rsplit_once('/').map_or("", |(folder, _)| folder);
        let relative = super::package::resolve_path(folder, location.trim());
        if package.has_part(&relative) {
            return relative;
        }
        super::package::resolve_path("", location.trim())
    }

    /// Opens the parts that the children of a node name, skipping those that are missing.
    fn open_optional(
        &self,
        package: &ZipPackage<'_>,
        node: Node<'_, '_>,
        names: &[&str],
    ) -> Result<Vec<Self>, Error> {
        let links = node
            .children()
            .filter(|child| names.contains(&child.name()));
        let paths = links.filter_map(|link| Some(self.resolve_location(package, link.text()?)));
        paths
            .filter(|path| package.has_part(path))
            .map(|path| Self::open(package, path))
            .collect()
    }

    fn resource_lists(
        &self,
        package: &ZipPackage<'_>,
        node: Node<'_, '_>,
    ) -> Result<Vec<Self>, Error> {
        self.open_optional(package, node, &["PublicRes", "DocumentRes", "PageRes"])
    }
}

fn resources_by_id<'a>(lists: &'a [Document<'a>]) -> impl Iterator<Item = (&'a str, Node<'a, 'a>)> {
    let kinds = lists.iter().flat_map(|list| list.root_element().children());
    kinds
        .flat_map(|kind| kind.children())
        .filter_map(|node| Some((node.attr("ID")?, node)))
}

fn annotation_paths(
    package: &ZipPackage<'_>,
    part: &OfdPart,
    document: Node<'_, '_>,
) -> Result<HashMap<String, Vec<String>>, Error> {
    let mut paths: HashMap<_, Vec<_>> = HashMap::new();
    for list in part.open_optional(package, document, &["Annotations"])? {
        for page in list.parse_tree()?.root_element().children_named("Page") {
            let locations = page
                .children_named("FileLoc")
                .filter_map(|location| location.text());
            let found = locations.map(|location| list.resolve_location(package, location));
            let id = page.attr("PageID").unwrap_or("").to_owned();
            paths
                .entry(id)
                .or_default()
                .extend(found.filter(|path| package.has_part(path)));
        }
    }
    Ok(paths)
}

/// An invoice has its own data as an invisible attachment, which does not count.
fn count_attachments(
    package: &ZipPackage<'_>,
    part: &OfdPart,
    document: Node<'_, '_>,
    warnings: &mut WarningCollector,
) -> Result<(), Error> {
    for list in part.open_optional(package, document, &["Attachments"])? {
        let tree = list.parse_tree()?;
        let attachments = tree.root_element().children_named("Attachment");
        warnings.add(
            WarningKind::EmbeddedObjects,
            attachments
                .filter(|attachment| attachment.attr("Visible") != Some("false"))
                .count(),
        );
    }
    Ok(())
}

fn physical_box(parent: Node<'_, '_>, name: &str) -> Option<Rect> {
    let area = parse_box(parent.child(name)?.child("PhysicalBox")?.text()?)?;
    (area.area() > 0.0).then_some(area)
}

/// A rectangle is written as its corner, its width and its height.
fn parse_box(text: &str) -> Option<Rect> {
    let [x, y, width, height] = parse_numbers(text)?;
    Some(Rect::from_origin_size((x, y), (width, height)))
}

fn parse_numbers<const N: usize>(text: &str) -> Option<[f64; N]> {
    let numbers: Option<Vec<_>> = text.split_whitespace().map(parse_number).collect();
    numbers?.try_into().ok()
}

/// Refuses huge numbers: no page needs them, and the products of smaller ones stay finite.
fn parse_number(word: &str) -> Option<f64> {
    word.trim()
        .parse()
        .ok()
        .filter(|number: &f64| number.abs() < 1e7)
}
