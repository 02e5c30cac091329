-- PostgreSQL tables for the examples, in addition to those from `zkfence receiver postgres migration`.
CREATE TABLE prices (item integer PRIMARY KEY, price numeric NOT NULL);
INSERT INTO prices VALUES (7, 100);

CREATE TABLE sales (day date NOT NULL, amount integer NOT NULL);
INSERT INTO sales VALUES (current_date - 1, 7);
CREATE TABLE daily_sales (day date PRIMARY KEY, amount integer NOT NULL);

CREATE TABLE jobs (id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, task text NOT NULL, result text);
INSERT INTO jobs (task) VALUES ('tea'), ('milk');
