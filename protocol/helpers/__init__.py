"""Small general helpers, which know nothing about peers or messages. They are here because all higher packages use them."""
