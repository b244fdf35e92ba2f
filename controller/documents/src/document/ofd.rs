//! Reads OFD (GB/T 33190), China's format for official documents and invoices: a ZIP archive of XML pages.
//!
//! Like a PDF's page, each has only characters and lines at positions. `canvas` and `text` record them, and
//! the PDF reader's layout makes paragraphs and tables of them. Signatures and their seals are not read.

mod canvas;
mod text;

use std::collections::HashMap;

use roxmltree::{Document, Node};

use super::gaps::{Gap, Gaps};
use super::outline::Block;
use super::package::{Package, Xml, parse};
use super::pdf::{Drawing, Pages};
use super::{Error, Scans, damaged};
use crate::document::pdf::kurbo::{Affine, Rect};
use canvas::Canvas;

/// The entry that lists the documents of a file.
pub(super) const ROOT: &str = "ofd.xml";

/// OFD measures in millimetres, and the layout in points.
const POINTS: f64 = 72.0 / 25.4;

/// For pages that state no size.
const A4: Rect = Rect::new(0.0, 0.0, 210.0, 297.0);

/// An XML file of the archive.
struct Part {
    path: String,
    xml: String,
}

/// One of the documents of a file.
struct Body<'a, 'file> {
    package: &'a Package<'file>,
    part: &'a Part,
    area: Rect,
    /// Fonts, shared drawing parameters, and groups of objects, by their ids.
    resources: HashMap<&'a str, Node<'a, 'a>>,
    /// The paths of template pages by their ids, and of annotations by the ids of their pages.
    templates: HashMap<&'a str, String>,
    annotations: HashMap<String, Vec<String>>,
}

pub(super) fn read(file: &[u8], gaps: &mut Gaps) -> Result<Vec<Block>, Error> {
    let package = Package::open(file)?;
    if package.has("encryptions.xml") {
        return Err(Error::Password("OFD file"));
    }
    let root = Part::open(&package, ROOT.to_owned())?;
    let mut pages = Pages::default();
    let mut count = 0;
    for body in root.tree()?.root_element().all("DocBody") {
        let location = body.child("DocRoot").and_then(|path| path.text());
        let part = root.follow(&package, location.unwrap_or(""))?;
        let tree = part.tree()?;
        let document = tree.root_element();
        let common = document.child("CommonData").unwrap_or(document);
        let lists = part.resource_lists(&package, common)?;
        let lists = lists
            .iter()
            .map(Part::tree)
            .collect::<Result<Vec<_>, _>>()?;
        let template = |node| {
            Some((
                Xml::attr(node, "ID")?,
                part.locate(&package, Xml::attr(node, "BaseLoc")?),
            ))
        };
        let body = Body {
            package: &package,
            part: &part,
            area: area(common, "PageArea").unwrap_or(A4),
            resources: resources(&lists).collect(),
            templates: common.all("TemplatePage").filter_map(template).collect(),
            annotations: annotations(&package, &part, document)?,
        };

        gaps.page = None;
        count_attachments(&package, &part, document, gaps)?;
        for entry in document.all("Pages").flat_map(|list| list.all("Page")) {
            count += 1;
            gaps.page = Some(count);
            pages.push(body.page(entry, gaps)?, Scans::Omit, gaps);
        }
    }
    pages.finish(gaps)
}

impl Body<'_, '_> {
    fn page(&self, entry: Node<'_, '_>, gaps: &mut Gaps) -> Result<Drawing, Error> {
        let part = self
            .part
            .follow(self.package, entry.attr("BaseLoc").unwrap_or(""))?;
        let tree = part.tree()?;
        let page = tree.root_element();
        let lists = part.resource_lists(self.package, page)?;
        let lists = lists
            .iter()
            .map(Part::tree)
            .collect::<Result<Vec<_>, _>>()?;
        let own: HashMap<_, _> = resources(&lists).collect();

        let area = area(page, "Area").unwrap_or(self.area);
        let mut canvas = Canvas::new(area.size() * POINTS, [&own, &self.resources], gaps);
        let transform = Affine::scale(POINTS);
        for template in page.all("Template") {
            let path = self
                .templates
                .get(template.attr("TemplateID").unwrap_or(""));
            match path.filter(|path| self.package.has(path)) {
                Some(path) => {
                    canvas.draw(parse(&self.package.part(path)?)?.root_element(), transform)?
                }
                None => canvas.gaps.add_page(Gap::DamagedPages),
            }
        }
        canvas.draw(page, transform)?;
        let annotations = self.annotations.get(entry.attr("ID").unwrap_or(""));
        for path in annotations.into_iter().flatten() {
            canvas.draw(parse(&self.package.part(path)?)?.root_element(), transform)?;
        }
        Ok(canvas.finish())
    }
}

impl Part {
    fn open(package: &Package<'_>, path: String) -> Result<Self, Error> {
        if !package.has(&path) {
            return Err(damaged("OFD", "one of its parts is missing"));
        }
        let xml = package.part(&path)?;
        Ok(Self { path, xml })
    }

    fn tree(&self) -> Result<Document<'_>, Error> {
        parse(&self.xml)
    }

    fn follow(&self, package: &Package<'_>, location: &str) -> Result<Self, Error> {
        Self::open(package, self.locate(package, location))
    }

    /// A location is relative to this part. Some programs leave out the slash of one that is not.
    fn locate(&self, package: &Package<'_>, location: &str) -> String {
        let folder = self.path.rsplit_once('/').map_or("", |(folder, _)| folder);
        let relative = super::package::resolve(folder, location.trim());
        if package.has(&relative) {
            return relative;
        }
        super::package::resolve("", location.trim())
    }

    /// The parts that the children of a node name, if they are there.
    fn optional(
        &self,
        package: &Package<'_>,
        node: Node<'_, '_>,
        names: &[&str],
    ) -> Result<Vec<Self>, Error> {
        let links = node
            .children()
            .filter(|child| names.contains(&child.name()));
        let paths = links.filter_map(|link| Some(self.locate(package, link.text()?)));
        paths
            .filter(|path| package.has(path))
            .map(|path| Self::open(package, path))
            .collect()
    }

    fn resource_lists(
        &self,
        package: &Package<'_>,
        node: Node<'_, '_>,
    ) -> Result<Vec<Self>, Error> {
        self.optional(package, node, &["PublicRes", "DocumentRes", "PageRes"])
    }
}

fn resources<'a>(lists: &'a [Document<'a>]) -> impl Iterator<Item = (&'a str, Node<'a, 'a>)> {
    let kinds = lists.iter().flat_map(|list| list.root_element().children());
    kinds
        .flat_map(|kind| kind.children())
        .filter_map(|node| Some((node.attr("ID")?, node)))
}

fn annotations(
    package: &Package<'_>,
    part: &Part,
    document: Node<'_, '_>,
) -> Result<HashMap<String, Vec<String>>, Error> {
    let mut paths: HashMap<_, Vec<_>> = HashMap::new();
    for list in part.optional(package, document, &["Annotations"])? {
        for page in list.tree()?.root_element().all("Page") {
            let locations = page.all("FileLoc").filter_map(|location| location.text());
            let found = locations.map(|location| list.locate(package, location));
            let id = page.attr("PageID").unwrap_or("").to_owned();
            paths
                .entry(id)
                .or_default()
                .extend(found.filter(|path| package.has(path)));
        }
    }
    Ok(paths)
}

/// An invoice has its own data as an invisible attachment, which does not count.
fn count_attachments(
    package: &Package<'_>,
    part: &Part,
    document: Node<'_, '_>,
    gaps: &mut Gaps,
) -> Result<(), Error> {
    for list in part.optional(package, document, &["Attachments"])? {
        let tree = list.tree()?;
        let attachments = tree.root_element().all("Attachment");
        gaps.add(
            Gap::Objects,
            attachments
                .filter(|one| one.attr("Visible") != Some("false"))
                .count(),
        );
    }
    Ok(())
}

fn area(parent: Node<'_, '_>, name: &str) -> Option<Rect> {
    let area = rectangle(parent.child(name)?.child("PhysicalBox")?.text()?)?;
    (area.area() > 0.0).then_some(area)
}

/// It is written as its corner, its width and its height.
fn rectangle(text: &str) -> Option<Rect> {
    let [x, y, width, height] = numbers(text)?;
    Some(Rect::from_origin_size((x, y), (width, height)))
}

fn numbers<const N: usize>(text: &str) -> Option<[f64; N]> {
    let numbers: Option<Vec<_>> = text.split_whitespace().map(number).collect();
    numbers?.try_into().ok()
}

/// No page has a use for larger numbers, and their products stay finite.
fn number(word: &str) -> Option<f64> {
    word.trim()
        .parse()
        .ok()
        .filter(|number: &f64| number.abs() < 1e7)
}
