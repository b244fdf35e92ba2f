"""A made-up knowledge base in two languages, and conversations about it. Their labels are model-labelled.

A conversation has the earlier questions, the last one, the same question in full, and the heading of the passage that
answers it. A change of subject has no full form.
"""

from typing import NamedTuple


class Conversation(NamedTuple):
    earlier: list[str]
    last: str
    full: str
    heading: str


class Language(NamedTuple):
    document: str
    conversations: list[Conversation]


DRUG_EN = """# {0}
## Adults
Adults take {1} mg of {0} a day, with a glass of water.
## Children
Children over six years take {2} mg a day.
## Pregnancy
{3}
## Side effects
The most common side effects are {4}.
## Storage
{5}
"""
DRUGS_EN = [
    ("Velotrin", 35, 5, "Pregnant women must not take it.", "headache and dry mouth", "Keep it in a refrigerator."),
    ("Nubrafen", 400, 150, "It is safe until the last trimester.", "heartburn and nausea", "Store it below 25 °C."),
    ("Cerapril", 8, 2, "It can harm an unborn child.", "a dry cough and dizziness", "Protect it from light."),
    ("Marzapex", 200, 80, "Ask a doctor if you are pregnant.", "rash and diarrhoea", "Do not freeze it."),
    ("Oxitane", 60, 15, "No harm in pregnancy is known.", "drowsiness and weight gain", "Keep it in a dry place."),
]
PRODUCT_EN = """# {0}
## Interest
The {0} has an interest rate of {1} % a year.
## Fees
It costs {2} euros a month.
## Who can apply
{3}
## Cancelling
{4}
"""
PRODUCTS_EN = [
    ("Harbour Account", 0.5, 4, "Any resident over 18 can open it.", "You can close it at any time."),
    ("Summit Deposit", 3.1, 0, "Customers with 5,000 euros are eligible.", "Ending it early forfeits the interest."),
    ("Meadow Mortgage", 4.2, 12, "Applicants need a steady income.", "Early repayment costs 1 % of the balance."),
    ("Compass Card", 17.9, 3, "Students and employees qualify.", "Give 30 days of notice to end it."),
]
RULES_EN = """# Visitors
Visiting hours are from 14:00 to 18:30. At most two visitors may stay with a patient.
# Parking
The garage under the east wing is free for the first hour.
# Meals
Dinner is served at 17:30. Vegetarian dishes can be ordered until noon.
# Lost cards
Call the hotline at once to have a lost or stolen card blocked.
"""
ADULT, RATE = "What is the adult dose of {}?".format, "What interest does the {} have?".format

ENGLISH = Language(
    "".join([*(DRUG_EN.format(*one) for one in DRUGS_EN), *(PRODUCT_EN.format(*one) for one in PRODUCTS_EN), RULES_EN]),
    [
        Conversation(*one)
        for one in [
            (
                [ADULT("Velotrin")],
                "And for children?",
                "What is the dose of Velotrin for children?",
                "Velotrin > Children",
            ),
            ([ADULT("Marzapex")], "What about kids?", "How much Marzapex do kids take?", "Marzapex > Children"),
            (
                [ADULT("Cerapril")],
                "Does it have side effects?",
                "Does Cerapril have side effects?",
                "Cerapril > Side effects",
            ),
            (
                [ADULT("Oxitane")],
                "Can I take it while pregnant?",
                "Can I take Oxitane while pregnant?",
                "Oxitane > Pregnancy",
            ),
            (
                ["Tell me about Nubrafen."],
                "How should it be stored?",
                "How should Nubrafen be stored?",
                "Nubrafen > Storage",
            ),
            (
                ["Is Cerapril safe in pregnancy?"],
                "How much does an adult take?",
                ADULT("Cerapril"),
                "Cerapril > Adults",
            ),
            (
                ["My son was given Oxitane."],
                "What is the right dose for a child of eight?",
                "What is the right dose of Oxitane for a child of eight?",
                "Oxitane > Children",
            ),
            ([ADULT("Velotrin")], "And of Nubrafen?", ADULT("Nubrafen"), "Nubrafen > Adults"),
            (
                ["What are the side effects of Oxitane?"],
                "What about Marzapex?",
                "What are the side effects of Marzapex?",
                "Marzapex > Side effects",
            ),
            (
                [ADULT("Marzapex"), "And for children?"],
                "Any side effects?",
                "Has Marzapex any side effects?",
                "Marzapex > Side effects",
            ),
            (
                [ADULT("Nubrafen"), "Any side effects?", "Thanks."],
                "And during pregnancy?",
                "Can Nubrafen be taken during pregnancy?",
                "Nubrafen > Pregnancy",
            ),
            (
                [ADULT("Oxitane"), ADULT("Cerapril")],
                "And for children?",
                "What is the dose of Cerapril for children?",
                "Cerapril > Children",
            ),
            (
                [RATE("Summit Deposit")],
                "Can I cancel it early?",
                "Can I cancel the Summit Deposit early?",
                "Summit Deposit > Cancelling",
            ),
            ([RATE("Compass Card")], "Are there any fees?", "Has the Compass Card any fees?", "Compass Card > Fees"),
            (
                ["I am looking at the Meadow Mortgage."],
                "Who can apply?",
                "Who can apply for the Meadow Mortgage?",
                "Meadow Mortgage > Who can apply",
            ),
            (
                ["What does the Harbour Account cost?"],
                "And the interest rate?",
                RATE("Harbour Account"),
                "Harbour Account > Interest",
            ),
            (
                [RATE("Meadow Mortgage"), "Who can apply?"],
                "What does it cost each month?",
                "What does the Meadow Mortgage cost each month?",
                "Meadow Mortgage > Fees",
            ),
            (
                [ADULT("Velotrin"), RATE("Harbour Account")],
                "How do I close it?",
                "How do I close the Harbour Account?",
                "Harbour Account > Cancelling",
            ),
            ([ADULT("Velotrin")], ADULT("Cerapril"), "", "Cerapril > Adults"),
            ([ADULT("Velotrin")], "How do I store Marzapex?", "", "Marzapex > Storage"),
            ([ADULT("Nubrafen"), "And for children?"], "Can pregnant women take Oxitane?", "", "Oxitane > Pregnancy"),
            ([ADULT("Oxitane")], "When can family come?", "", "Visitors"),
            (["What are the side effects of Cerapril?"], "Where do I leave my car?", "", "Parking"),
            ([RATE("Compass Card")], "When is dinner?", "", "Meals"),
            ([RATE("Compass Card")], "Somebody stole my card.", "", "Lost cards"),
            (
                [RATE("Summit Deposit"), "Are there any fees?"],
                "Who can get the Compass Card?",
                "",
                "Compass Card > Who can apply",
            ),
            (["When are visiting hours?"], "Nubrafen side effects", "", "Nubrafen > Side effects"),
            (["How much Marzapex do children take?"], "How much Velotrin do children take?", "", "Velotrin > Children"),
        ]
    ],
)

DRUG_ZH = """# {0}
## 成人用量
成人每日服用{0}{1}毫克，温水送服。
## 儿童用量
六岁以上儿童每日{2}毫克。
## 孕妇用药
{3}
## 不良反应
常见的副作用有{4}。
## 贮藏
{5}
"""
DRUGS_ZH = [
    ("维洛宁片", 35, 5, "孕妇禁用。", "头痛和口干", "放入冰箱冷藏保存。"),
    ("努布芬胶囊", 400, 150, "怀孕后期不宜服用。", "胃灼热和恶心", "在25℃以下保存。"),
    ("西拉普利", 8, 2, "孕妇服用可能损害胎儿。", "干咳和头晕", "避光保存。"),
    ("马泽颗粒", 200, 80, "怀孕期间请先咨询医生。", "皮疹和腹泻", "保存时不得冷冻。"),
    ("奥昔坦口服液", 60, 15, "未发现对孕妇有害。", "嗜睡和体重增加", "置于干燥处保存。"),
]
PRODUCT_ZH = """# {0}
## 利率
{0}的年利率为{1}%。
## 费用
每月收取手续费{2}元。
## 申请条件
{3}
## 提前终止
{4}
"""
PRODUCTS_ZH = [
    ("港湾账户", 0.5, 4, "年满十八周岁的居民均可申请。", "可以随时注销。"),
    ("高峰存单", 3.1, 0, "起存金额为五万元。", "提前支取不计利息。"),
    ("绿野房贷", 4.2, 12, "申请人须有稳定收入。", "提前还款收取余额的1%。"),
    ("罗盘信用卡", 17.9, 3, "在校学生和在职人员可以申请。", "注销须提前三十天通知。"),
]
RULES_ZH = """# 探视
探视时间为14:00至18:30，每位患者最多两名家属陪同。
# 停车
东楼地下车库第一小时免费。
# 膳食
晚餐于17:30供应，素食请在中午前预订。
# 挂失
银行卡丢失或被盗时，请立即致电客服挂失。
"""
DOSE, YIELD = "{}成人一天吃多少？".format, "{}的利率是多少？".format

CHINESE = Language(
    "".join([*(DRUG_ZH.format(*one) for one in DRUGS_ZH), *(PRODUCT_ZH.format(*one) for one in PRODUCTS_ZH), RULES_ZH]),
    [
        Conversation(*one)
        for one in [
            ([DOSE("维洛宁片")], "儿童呢？", "维洛宁片儿童吃多少？", "维洛宁片 > 儿童用量"),
            ([DOSE("马泽颗粒")], "那儿童的用量是多少？", "马泽颗粒的儿童用量是多少？", "马泽颗粒 > 儿童用量"),
            ([DOSE("西拉普利")], "有什么副作用？", "西拉普利有什么副作用？", "西拉普利 > 不良反应"),
            ([DOSE("奥昔坦口服液")], "孕妇能吃吗？", "孕妇能吃奥昔坦口服液吗？", "奥昔坦口服液 > 孕妇用药"),
            (["介绍一下努布芬胶囊。"], "它该怎么保存？", "努布芬胶囊该怎么保存？", "努布芬胶囊 > 贮藏"),
            (["孕妇可以用西拉普利吗？"], "成人每日吃多少？", DOSE("西拉普利"), "西拉普利 > 成人用量"),
            ([DOSE("维洛宁片")], "努布芬胶囊呢？", DOSE("努布芬胶囊"), "努布芬胶囊 > 成人用量"),
            (["奥昔坦口服液有哪些不良反应？"], "那马泽颗粒呢？", "马泽颗粒有哪些不良反应？", "马泽颗粒 > 不良反应"),
            ([DOSE("马泽颗粒"), "儿童呢？"], "有不良反应吗？", "马泽颗粒有不良反应吗？", "马泽颗粒 > 不良反应"),
            (
                [DOSE("努布芬胶囊"), "有副作用吗？", "好的，谢谢。"],
                "孕妇呢？",
                "孕妇能用努布芬胶囊吗？",
                "努布芬胶囊 > 孕妇用药",
            ),
            ([DOSE("奥昔坦口服液"), DOSE("西拉普利")], "儿童呢？", "西拉普利儿童吃多少？", "西拉普利 > 儿童用量"),
            ([YIELD("高峰存单")], "能提前终止吗？", "高峰存单能提前终止吗？", "高峰存单 > 提前终止"),
            ([YIELD("罗盘信用卡")], "要手续费吗？", "罗盘信用卡要手续费吗？", "罗盘信用卡 > 费用"),
            (["我想了解绿野房贷。"], "申请有什么条件？", "申请绿野房贷有什么条件？", "绿野房贷 > 申请条件"),
            (["港湾账户收多少费用？"], "利率呢？", YIELD("港湾账户"), "港湾账户 > 利率"),
            ([DOSE("维洛宁片"), YIELD("港湾账户")], "怎么注销？", "港湾账户怎么注销？", "港湾账户 > 提前终止"),
            ([DOSE("维洛宁片")], DOSE("西拉普利"), "", "西拉普利 > 成人用量"),
            ([DOSE("维洛宁片")], "马泽颗粒怎么保存？", "", "马泽颗粒 > 贮藏"),
            ([DOSE("努布芬胶囊"), "儿童呢？"], "孕妇能喝奥昔坦口服液吗？", "", "奥昔坦口服液 > 孕妇用药"),
            ([DOSE("奥昔坦口服液")], "家属几点可以来？", "", "探视"),
            (["西拉普利有什么副作用？"], "车停在哪里？", "", "停车"),
            ([YIELD("罗盘信用卡")], "晚餐几点？", "", "膳食"),
            ([YIELD("罗盘信用卡")], "银行卡被盗了怎么办？", "", "挂失"),
            ([YIELD("高峰存单"), "要手续费吗？"], "罗盘信用卡的申请条件是什么？", "", "罗盘信用卡 > 申请条件"),
            (["探视时间是几点？"], "努布芬胶囊的不良反应", "", "努布芬胶囊 > 不良反应"),
            (["马泽颗粒儿童吃多少？"], "维洛宁片儿童吃多少？", "", "维洛宁片 > 儿童用量"),
        ]
    ],
)

# Here one passage has all about a drug, so a follow-up fits each of them, and some better by chance.
LEAFLET = """# {0}
Adults take {1} mg of {0} a day. Children take {2} mg a day. {3}
"""
LEAFLETS = Language(
    "".join(LEAFLET.format(*one) for one in DRUGS_EN) + RULES_EN,
    [
        conversation
        for (drug, *_), (other, *_) in zip(DRUGS_EN, DRUGS_EN[1:] + DRUGS_EN[:1], strict=True)
        for conversation in [
            Conversation([ADULT(drug)], "And for children?", f"What is the dose of {drug} for children?", drug),
            Conversation([ADULT(drug)], "Is it safe in pregnancy?", f"Is {drug} safe in pregnancy?", drug),
            Conversation([ADULT(drug)], ADULT(other), "", other),
            Conversation([ADULT(drug), "And for children?"], f"What about {other}?", "", other),
        ]
    ],
)
