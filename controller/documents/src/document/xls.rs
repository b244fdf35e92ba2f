//! Reads the values of XLS, XLSB and ODS files. Their formats are lost, so the reader process prefers to
//! have LibreOffice turn them into XLSX.

use std::collections::BTreeSet;
use std::io::Cursor;

use calamine::{Data, Reader, SheetType, SheetVisible, Sheets, Xls, XlsError};

use super::gaps::{Gap, Gaps};
use super::outline::Block;
use super::table::Cell;
use super::{Error, damaged, xlsx};

pub(super) fn read(file: &[u8], gaps: &mut Gaps) -> Result<Vec<Block>, Error> {
    let unreadable = |error| damaged("spreadsheet", error);
    let mut workbook = match Xls::new(Cursor::new(file)) {
        Ok(workbook) => Sheets::Xls(workbook),
        Err(XlsError::Password) => return Err(Error::Password("spreadsheet")),
        Err(_) => calamine::open_workbook_auto_from_rs(Cursor::new(file)).map_err(unreadable)?,
    };
    let mut blocks = Vec::new();
    let mut sheets = workbook.sheets_metadata().to_vec();
    sheets.retain(|sheet| sheet.typ == SheetType::WorkSheet);
    for sheet in sheets {
        let range = workbook.worksheet_range(&sheet.name).map_err(unreadable)?;
        let (top, left) = range.start().unwrap_or_default();
        let mut cells = xlsx::Cells::new();
        for (row, column, value) in range.used_cells() {
            let (row, column) = (top + row as u32, left + column as u32);
            if sheet.visible == SheetVisible::Visible {
                cells
                    .entry(row)
                    .or_default()
                    .insert(column, Cell::new(column as usize, 1, &show(value)));
            } else {
                gaps.omit(Gap::Hidden, &show(value));
            }
        }
        if cells.is_empty() {
            continue;
        }
        let merged = match &workbook {
            Sheets::Xls(workbook) => workbook
                .merge_cells_by_sheet_name(&sheet.name)
                .map_err(|error| unreadable(error.into()))?,
            _ => Vec::new(),
        };
        gaps.add(Gap::CellFormats, 1);
        blocks.push(Block::Heading(1, sheet.name));
        xlsx::table(cells, &merged, &BTreeSet::new()).write(&mut blocks, gaps)?;
    }
    Ok(blocks)
}

fn show(value: &Data) -> String {
    match value {
        Data::Float(number) => xlsx::show_number(&number.to_string(), "", false),
        Data::DateTime(time) if time.is_duration() || time.as_f64() < 1.0 => {
            xlsx::show_number(&time.as_f64().to_string(), "[h]:mm:ss", false)
        }
        Data::DateTime(time) => {
            let (year, month, day, hour, minute, second, _) = time.to_ymd_hms_milli();
            let text = format!("{year}-{month:02}-{day:02} {hour:02}:{minute:02}:{second:02}");
            text.trim_end_matches(" 00:00:00").to_owned()
        }
        _ => value.to_string(),
    }
}
