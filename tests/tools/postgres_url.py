"""Store URLs for test servers, because a connection string cannot carry the store's options."""

from urllib.parse import quote, urlencode

from psycopg.conninfo import conninfo_to_dict


def postgres_url(dsn, **options):
    parts = {name: quote(value, safe="") for name, value in conninfo_to_dict(dsn).items()}
    return "postgresql://{user}:{password}@{host}:{port}/{dbname}?".format(**parts) + urlencode(options)
