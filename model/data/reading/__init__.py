"""Turns an argument of `--data` into texts and conversations.

Start with sources.py. It gets bytes from local.py or web.py, or rows from the Hub. readers.py recognises the format,
tables.py and json_rows.py give rows, and records.py finds the texts and conversations in them.
conversations.py, messages.py and content.py convert a conversation.
office.py reads PDF, Word, HTML and Excel.
exclusions.py leaves out the files of a folder that are not data, and secrets.py redacts credentials.
"""
