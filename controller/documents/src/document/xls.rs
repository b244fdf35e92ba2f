//! Reads the values of XLS, XLSB and ODS files. Their formats are lost, so the reader process prefers to
//! have LibreOffice turn them into XLSX.

use std::io::Cursor;

use calamine::{Data, Reader, SheetType, SheetVisible, Sheets, Xls, XlsError};

use super::outline::ParsedBlock;
use super::sheet::{ExtractedWorkbookText, SheetBuilder, SheetHeaderFooter};
use super::table::{TableCell, TableRow};
use super::warnings::{WarningCollector, WarningKind};
use super::{Error, damaged, number_format};

pub(super) fn read(
    file: &[u8],
    warnings: &mut WarningCollector,
) -> Result<Vec<ParsedBlock>, Error> {
    let unreadable = |error| damaged("spreadsheet", error);
    let mut workbook = match Xls::new(Cursor::new(file)) {
        Ok(workbook) => Sheets::Xls(workbook),
        Err(XlsError::Password) => return Err(Error::Password("spreadsheet")),
        Err(_) => calamine::open_workbook_auto_from_rs(Cursor::new(file)).map_err(unreadable)?,
    };
    let mut output = ExtractedWorkbookText::default();
    let mut entries = workbook.sheets_metadata().to_vec();
    entries.retain(|entry| entry.typ == SheetType::WorkSheet);
    for entry in entries {
        let range = workbook.worksheet_range(&entry.name).map_err(unreadable)?;
        if entry.visible != SheetVisible::Visible {
            for (_, _, value) in range.used_cells() {
                warnings.add_characters(WarningKind::HiddenText, &format_value(value));
            }
            continue;
        }

        let mut sheet = SheetBuilder::new();
        if let Sheets::Xls(workbook) = &workbook {
            let merged = workbook.merge_cells_by_sheet_name(&entry.name);
            for area in merged.map_err(|error| unreadable(error.into()))? {
                sheet.add_merged_range(area);
            }
        }
        let (top, left) = range.start().unwrap_or_default();
        for (index, values) in (top..).zip(range.rows()) {
            let filled = (left as usize..)
                .zip(values)
                .filter(|(_, value)| **value != Data::Empty);
            let cells =
                filled.map(|(column, value)| TableCell::new(column, 1, &format_value(value)));
            sheet.push_row(index, TableRow::new(cells.collect()), false, warnings)?;
        }
        let content = sheet.finish(warnings)?;
        warnings.add(WarningKind::CellFormats, (!content.is_empty()).into());
        output.add_sheet(&entry.name, SheetHeaderFooter::default(), content)?;
    }
    Ok(output.blocks)
}

fn format_value(value: &Data) -> String {
    match value {
        Data::Float(number) => number_format::format_with_code(&number.to_string(), ""),
        Data::DateTime(time) if time.is_duration() || time.as_f64() < 1.0 => {
            number_format::format_with_code(&time.as_f64().to_string(), "[h]:mm:ss")
        }
        Data::DateTime(time) => {
            let (year, month, day, hour, minute, second, _) = time.to_ymd_hms_milli();
            let text = format!("{year}-{month:02}-{day:02} {hour:02}:{minute:02}:{second:02}");
            text.trim_end_matches(" 00:00:00").to_owned()
        }
        _ => value.to_string(),
    }
}
