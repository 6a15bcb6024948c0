"""The SQL stores. They share one schema and one claim rule, and differ only in the SQL of frequent statements.

* ``store``: runs each operation as one short transaction.
* ``operations``: one module for each feature, with its logic and its portable SQL.
* ``engine`` and ``session``: the interfaces that each database implements.
* ``rows``: the records that pass between operations and engines.
* ``schema``: tables and migrations.
* ``statements``: the dialect, and SQL that several features share.
* ``sqlite``, ``postgresql`` and ``mysql``: the engines.
* ``networked``: code shared by PostgreSQL and MySQL.

``rows/`` defines the terms that these modules share, and ``rows/columns.py`` explains the short column names.
"""
